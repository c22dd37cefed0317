import asyncio

import coordq
from coordq.errors import TaskFailed

agent = coordq.Agent("crawler")


@agent.task(timeout=0.5, max_attempts=1)
async def download(url: str) -> None:
    await asyncio.sleep(3600)  # a server that never answers


if __name__ == "__main__":
    try:
        download.delay("https://example.org").result(timeout=60)
    except TaskFailed as error:
        print("failed:", error.reason)
