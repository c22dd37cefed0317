"""`coordq acl`: ACL rules for restricted Redis users."""

from __future__ import annotations

import secrets
import shlex
from contextlib import suppress
from typing import Final

import click

from coordq.base.settings import rq_key_prefix
from coordq.engine import acl
from coordq.errors import CoordqError
from coordq.interfaces.cli.click_base import CLICommand, CLIGroup, option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.views.table import print_text

_HELP: Final = """Print ACL rules for restricted Redis users.

\f

A managed service usually takes the rules in its console, as an access string. Copy what follows the
user's name, without the single quotes. If the service rejects a command that it has disabled, leave
that one out. Rules apply to all databases of a server, so separate teams by namespace, and not by
database number.

A denied call raises RedisAccessDenied. If the message says that the user lacks keys, the process
most likely uses the wrong namespace. Otherwise it names the missing command, and the command that
prints the right rules. Redis's own ACL LOG lists what it has denied.

Redis does not undo the writes of a script that it stops halfway. So a client checks its permissions
before its first script, and continues only if its user has all the commands that the scripts need,
or is read-only. You therefore cannot narrow a role down to the commands of some features.

A user can have two passwords at once. Add the new one with `ACL SETUSER NAME >NEW`, restart your
processes one by one with the new URL, and then remove the old one with `ACL SETUSER NAME <OLD`.

A new version of coordq may need more commands. Print its rules and apply them before you start it.
While both versions run, leave out `-@all`, so that the rules only add commands.

Taking permissions from a running client can leave a task half written. To avoid that, send ACL
SETUSER and CLIENT KILL USER NAME in one MULTI, so that clients reconnect and check their
permissions first.

With `--no-eval`, the user cannot send Lua scripts of its own. You then have to run `coordq doctor
--load-scripts` as an admin, after every restart or failover of Redis, after SCRIPT FLUSH, and
before every upgrade. Until you do, these users can neither enqueue nor run tasks. The scripts take
about 25 MB.
"""

acl_command = CLIGroup("acl", help=_HELP)


@click.command(cls=CLICommand)
@option("--user NAME", "The name of the user. Default: NAMESPACE-ROLE.")
@option("--rq", "Also allow the keys, channels and commands of RQ.", is_flag=True)
@option("--no-eval", "Allow only scripts that an admin has loaded.", is_flag=True)
def acl_role(cli: GlobalOptions, *, user: str | None, rq: bool, no_eval: bool) -> None:
    """Print the command that gives a Redis user this role in one namespace.

    A reader changes nothing, a writer enqueues and runs tasks, and an admin also audits, as
    supervisors do. The command replaces the user's keys and commands, and keeps its passwords. A
    new user cannot log in until you add one: ACL SETUSER NAME >PASSWORD.
    """
    role = click.get_current_context().info_name or ""
    namespace = cli.address.namespace
    user = user or f"{namespace}-{role}"
    words = ["ACL", "SETUSER", user, "on", "resetkeys", "resetchannels", acl.key_rule(namespace)]
    if rq:
        # Allow access to RQ's keys (~) and Pub/Sub channels (&).
        words += [f"~{rq_key_prefix()}:*", f"&{rq_key_prefix()}:*"]
    allowed = acl.commands(role, with_eval=not no_eval, with_rq=rq)
    words += ["-@all", *(f"+{name}" for name in allowed)]
    cli.print({"user": user, "command": words}, shlex.join(words))


for _role in acl.ROLES:
    acl_command.add_command(acl_role, _role)


@acl_command.command("judge")
@click.argument("name")
@option("--group NAME", "The group of judges.", default="default")
@option("--apply", "Also run the command on this namespace's primaries.", is_flag=True)
def acl_judge(cli: GlobalOptions, *, name: str, group: str, apply: bool) -> None:
    """Print the command that creates a judge's Redis user; --apply also runs it.

    The user can append to its own stream, and read its group's requests and streams. Its new random
    password is printed once, to stderr. Redis does not replicate users, so run the printed command
    on every other server, and persist it with ACL SAVE or CONFIG REWRITE.
    """
    from coordq.coordination.verdicts.judges.acl import judge_acl

    client = cli.client
    password = secrets.token_hex(24)
    database = int(client.engine.address.options.get("db", 0))
    words = judge_acl(
        name, namespace=client.namespace, group=group, password=password, database=database
    )
    user = words[2]  # The command is ACL SETUSER <user> ...
    if apply:
        for shard in range(client.engine.shards):
            client.engine.execute(shard, *words)
    cli.print({"user": user, "password": password, "command": words}, shlex.join(words))
    if not cli.json:
        login = f"{user.replace(':', '%3A')}:{password}"
        url = f"{_judge_url(client.engine.address.shown, login, database)}?ns={client.namespace}"
        print_text(f"coordq: give only {name} this address: COORDQ_URL='{url}'", err=True)
    with suppress(CoordqError):  # The operator may not be allowed to run ACL GETUSER.
        default_user = client.engine.execute(0, "ACL", "GETUSER", "default")
        flags = set(default_user[1]) if default_user else set()
        if {b"on", b"nopass"} <= flags:
            print_text(
                "coordq: the default user of this Redis has no password, so a judge that does not "
                "log in gets its rights. Set `requirepass`.",
                err=True,
            )


def _judge_url(url: str, login: str, database: int) -> str:
    """Returns the Redis URL for a judge to use, with the judge's login.

    The query string is dropped, because it may contain file paths that exist only on this machine.
    """
    scheme, _, rest = url.partition("://")
    place = rest.partition("?")[0].rpartition("@")[2]
    if not scheme.startswith("redis"):
        scheme = "redis"
        place = "HOST:PORT"
    # Put the database number in the path. The original URL may have had it in the query string,
    # which was removed above.
    if scheme in ("redis", "rediss"):
        place = f"{place.partition('/')[0]}/{database}"
    return f"{scheme}://{login}@{place}"
