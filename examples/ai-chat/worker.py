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
    text = question["message"]["parts"][0]["text"]
    return {"role": "user", "content": f"{name}: {text}"}


def is_question(data):
    match data:
        case {
            "type": "question",
            "answerId": str(),
            "userId": str(),
            "message": {"id": _, "parts": [{"text": _}]},
        }:
            return True
    return False


def questions_before(history, question):
    logged = [
        entry["data"]
        for entry in history
        if "stream" not in entry and is_question(entry["data"])
    ]
    if question in logged:
        logged = logged[: logged.index(question)]
    asked = []
    for data in [*logged, question]:
        # An edited question replaces its turn, and that user's later ones.
        own = [earlier for earlier in asked if earlier["userId"] == data["userId"]]
        ids = [earlier["message"]["id"] for earlier in own]
        if data["message"]["id"] in ids:
            replaced = own[ids.index(data["message"]["id"]) :]
            asked = [earlier for earlier in asked if earlier not in replaced]
        asked.append(data)
    return asked[:-1]


def conversation(history, question):
    answers = stream_texts(history)
    prompt = "You are the assistant in a group chat."
    turns = [{"role": "system", "content": prompt}]
    for earlier in questions_before(history, question):
        if answer := answers.get(earlier["answerId"]):
            turns += [user_turn(earlier), {"role": "assistant", "content": answer}]
    return [*turns, user_turn(question)]


async def tokens(question):
    history = (await hub.history(ROOM))["value"]
    # Only our backend publishes without a user id: each browser's token has one.
    trusted = [entry for entry in history if "fromUserId" not in entry]
    chunks = await openai.chat.completions.create(
        model=MODEL, messages=conversation(trusted, question), stream=True
    )
    async with chunks:
        async for chunk in chunks:
            if chunk.choices:
                yield chunk.choices[0].delta.content


async def answer(job: AsyncJob):
    print(f"worker {os.getpid()} answers, attempt {job.attempt}")
    await job.stream(ROOM, tokens(job.data), stream_id=job.data["answerId"])


asyncio.run(hub.work("answers", answer, concurrency=20))
