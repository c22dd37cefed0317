import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI

import coordq
from coordq.interfaces.http import AccessRules, Caller, create_app

access = AccessRules(
    tokens={os.environ["SHOP_TOKEN"]: Caller("shop", can_write=True, tasks=["shorten"])},
    allowed_hosts=["example.com"],
)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordq.connect_async() as client:
        app.mount("/queue", create_app(client, access=access))
        yield


app = FastAPI(lifespan=lifespan)
