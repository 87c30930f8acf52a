"""Stands in for a language model: the streaming half of OpenAI's chat completions, with
a few prepared answers.
"""

import asyncio
import json
import re
import time
import uuid

from fastapi import FastAPI
from fastapi.responses import StreamingResponse
from pydantic import BaseModel

SECONDS_PER_TOKEN = 0.02
COUNT_MAX = 10_000

# The first answer whose pattern is in the question is given.
ANSWERS = {
    r"reload|refresh": (
        "Nothing is lost, {name}. The room keeps its **history**, so the page gets the text so far, and then the rest as I write it."
    ),
    r"worker|crash|kill|die": """Then another worker takes over, {name}:

1. Your question is a **job** in a queue, and stays there until its answer is complete.
2. The next worker starts again, and its text replaces the half answer on every page.
3. If the first one was only frozen and wakes up, the gateway refuses its words.

So everybody in the room sees *one* answer. Ask me to `count to 3000`, and try it with `kill -9` while I count.""",
    r"": """Hello {name}! I am only a script, with a few prepared answers. Try these:

- What if I reload in the middle of an answer?
- What if the worker crashes?
- Count to 3000.

For a real model, set `OPENAI_API_KEY` and `OPENAI_MODEL`, and start the example again.""",
}

app = FastAPI()


class Turn(BaseModel):
    content: str


class Completion(BaseModel):
    model: str
    messages: list[Turn]


def answer_to(turn: Turn) -> str:
    name, _, question = turn.content.partition(": ")
    if count := re.search(r"count to (\d{1,9})", question, re.IGNORECASE):
        last = min(int(count[1]), COUNT_MAX)
        return " ".join(str(number) for number in range(1, last + 1))
    pattern = next(
        pattern for pattern in ANSWERS if re.search(pattern, question, re.IGNORECASE)
    )
    return ANSWERS[pattern].format(name=name)


async def events(model: str, text: str):
    head = {
        "id": f"chatcmpl-{uuid.uuid4().hex}",
        "object": "chat.completion.chunk",
        "created": int(time.time()),
        "model": model,
    }

    def event(delta, finish_reason=None):
        chunk = head | {
            "choices": [{"index": 0, "delta": delta, "finish_reason": finish_reason}]
        }
        return f"data: {json.dumps(chunk)}\n\n"

    yield event({"role": "assistant"})
    for token in re.findall(r"\s*\S+", text):
        await asyncio.sleep(SECONDS_PER_TOKEN)
        yield event({"content": token})
    yield event({}, "stop")
    yield "data: [DONE]\n\n"


@app.post("/v1/chat/completions")
def complete(completion: Completion):
    text = answer_to(completion.messages[-1])
    return StreamingResponse(
        events(completion.model, text), media_type="text/event-stream"
    )
