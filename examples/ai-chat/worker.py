import asyncio
import os

from oncewire_client import AsyncHub, AsyncJob, stream_texts
from openai import AsyncOpenAI

ROOM = "lobby"
MODEL = os.environ["OPENAI_MODEL"]
hub = AsyncHub("chat")
openai = AsyncOpenAI(timeout=60)


def user_turn(question):
    name = question["userId"].partition("#")[0]
    return {"role": "user", "content": f"{name}: {question['message']['parts'][0]['text']}"}


def conversation(history, question):
    answers = stream_texts(history)
    turns = [{"role": "system", "content": "You are the assistant in a group chat."}]
    for data in (entry["data"] for entry in history if entry["dataType"] == "json"):
        if data == question:
            break
        if data["type"] == "question" and answers.get(data["answerId"]):
            turns += [user_turn(data), {"role": "assistant", "content": answers[data["answerId"]]}]
    return [*turns, user_turn(question)]


async def tokens(question):
    history = (await hub.history(ROOM))["value"]
    if any(entry["data"] == {"type": "stop", "answerId": question["answerId"]} for entry in history):
        return
    messages = conversation(history, question)
    async with await openai.chat.completions.create(model=MODEL, messages=messages, stream=True) as chunks:
        async for chunk in chunks:
            if chunk.choices:
                yield chunk.choices[0].delta.content


async def answer(job: AsyncJob):
    print(f"worker {os.getpid()} answers, attempt {job.attempt}")
    await job.stream(ROOM, tokens(job.data), stream_id=job.data["answerId"])


asyncio.run(hub.work("answers", answer, concurrency=20))
