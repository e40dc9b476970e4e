"""Stream answers from a web service under asyncio: `python asyncio_service.py [MODEL [HOST:PORT]]`.

It needs a peer, which `mesh up -d` starts. Ask with `curl -N 'http://127.0.0.1:8000/?q=Hello'`, and end it with Ctrl-C.
It uses Starlette, on which FastAPI is built.
"""

import asyncio
import sys
from collections.abc import AsyncIterator

from hypercorn.asyncio import serve
from hypercorn.config import Config
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import StreamingResponse
from starlette.routing import Route

from mesh.client import aio


async def answer(job: aio.Job, question: str) -> AsyncIterator[str]:
    # If the caller hangs up, the next write fails, and closing this generator ends the request in the mesh.
    async with job.stream([{"role": "user", "content": question}], max_tokens=64) as stream:
        async for chunk in stream:
            yield chunk.text


async def ask(request: Request) -> StreamingResponse:
    question = request.query_params.get("q", "Hello")
    return StreamingResponse(answer(request.app.state.job, question), media_type="text/plain")


async def main(model: str = "smollm2:135m-q4_K_M", address: str = "127.0.0.1:8000") -> None:
    async with await aio.connect() as client:
        job = await client.submit(model, foreground=True)
        try:
            app = Starlette(routes=[Route("/", ask)])
            app.state.job = await job.wait()
            await serve(app, Config.from_mapping(bind=address))
        finally:
            await job.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
