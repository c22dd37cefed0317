"""Mounts the dashboard in Starlette, behind a login proxy. Only operators may act.

Trust a header like this one only if the proxy always replaces it, and nobody can reach the
application without the proxy.
"""

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Mount

import coordq
from coordq.interfaces.dashboard import Caller, create_app

OPERATORS = {"ada", "grace"}


def authorize(request: Request) -> Caller | None:
    name = request.headers.get("X-Forwarded-User")
    may_act = name in OPERATORS
    return Caller(name, can_write=may_act, can_approve=may_act) if name else None


dashboard = create_app(coordq.connect(), authorize=authorize)
app = Starlette(routes=[Mount("/ops/coordq", dashboard)])
