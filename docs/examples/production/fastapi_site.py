"""Mounts the dashboard in FastAPI, behind HTTP Basic authentication."""

import os
import secrets

from fastapi import FastAPI, HTTPException, Request
from fastapi.security import HTTPBasic

import coordq
from coordq.interfaces.dashboard import create_app

basic = HTTPBasic()
password = os.environ["DASHBOARD_PASSWORD"].encode()


async def authorize(request: Request) -> str:
    credentials = await basic(request)
    if not credentials or not secrets.compare_digest(credentials.password.encode(), password):
        raise HTTPException(401, headers={"WWW-Authenticate": "Basic"})
    return credentials.username


app = FastAPI()
app.mount("/coordq", create_app(coordq.connect(), authorize=authorize))
