"""Fleet files: their values and defaults, and errors that say what to write."""

from __future__ import annotations

from pathlib import Path

import pytest

from coordq.fleet.spawner.fleet_file import FleetFile, parse_file, read_file
from tests.raising import raises_code

FILE = Path("fleet.toml")
WEB = '[groups.web]\ntargets = "x"\n'


def parse(text: str, **variables: str) -> FleetFile:
    """Parse the text of a fleet file."""
    return parse_file(text, FILE, variables)


def test_a_group_only_needs_targets() -> None:
    """The defaults are those of `coordq worker`."""
    group = parse(WEB).groups["web"]

    assert (group.targets, group.min_workers, group.autoscales) == (("x",), 1, False)
    assert (group.processes, group.concurrency, group.queues) == (1, 16, ())
    assert group.limits.drain_timeout == 30


def test_all_keys_are_read() -> None:
    """With durations and lists as people write them."""
    fleet = parse(
        """
        name = "shop"
        url = "redis://:${SECRET}@db"
        namespace = "prod"
        zone = "rack-1"
        environment = { LEVEL = "info", HOME = "${BASE}/x", PRICE = "5$$", PORT = 80 }

        [supervisor]
        zone = "rack-1"
        lease = "3s"
        on_minority = "read-only"
        audit_every = "1m"
        health_port = 9000

        [groups.mail]
        targets = ["./workers", "app.mail:agent"]
        queues = ["urgent:3", "mail"]
        min = 0
        max = 8
        processes = 2
        concurrency = 4
        threads = 2
        zone = "rack-2"
        heartbeat_interval = "500ms"
        lease = 2
        start_timeout = "1m30s"
        labels = { gpu = "yes" }
        environment = { LEVEL = "debug" }
        limits = { max_rss = 512.5, max_tasks_per_child = 1000, drain_timeout = "1m" }
        stall = { after = "5s", policy = "kill" }
        restart = { max_restarts = 3, window = "1m", initial_delay = "100ms", max_delay = "5s" }
        autoscale = { scale_up_age = "2s", utilisation = 0.5, cooldown = "1m" }

        [groups.rest]
        targets = "workers"
        queues = "default"
        workers = 0
        """,
        SECRET="s3cret",
        BASE="/srv",
    )
    mail, rest = fleet.groups["mail"], fleet.groups["rest"]

    assert fleet.url == "redis://:s3cret@db"
    assert fleet.environment == {"LEVEL": "info", "HOME": "/srv/x", "PRICE": "5$", "PORT": "80"}
    assert fleet.has_supervisor
    assert fleet.supervisor is not None
    assert (fleet.supervisor.lease, fleet.supervisor.audit_every) == (3, 60)
    assert mail.queues == (("urgent", 3), ("mail", None))
    assert (mail.autoscales, mail.min_workers, mail.max) == (True, 0, 8)
    assert (mail.heartbeat_interval, mail.lease, mail.start_timeout) == (0.5, 2, 90)
    assert (mail.limits.max_rss, mail.limits.drain_timeout) == (512.5, 60)
    assert (mail.stall.policy, mail.restart.initial_delay) == ("kill", 0.1)
    assert (mail.autoscale.scale_up_age, mail.autoscale.utilisation) == (2, 0.5)
    assert (rest.queues, rest.min_workers) == ((("default", None),), 0)


def test_a_range_without_min_begins_at_one() -> None:
    """A group scales to zero only if the file says so."""
    group = parse(WEB + "max = 4").groups["web"]

    assert (group.autoscales, group.min_workers, group.max) == (True, 1, 4)


def test_a_fleet_can_be_a_supervisor_alone() -> None:
    """On a machine without workers."""
    assert parse("[supervisor]").has_supervisor
    assert not parse(f"{WEB}[supervisor]\nenabled = false").has_supervisor


MISTAKES = {
    # keys that are not known
    "[groups.web]\ntargets = 'x'\nconcurency = 3": "[groups.web] concurency is not known; "
    "did you mean 'concurrency'?",
    "nam = 'x'": "nam is not known; did you mean 'name'?",
    "[group.web]": "group is not known; did you mean 'groups'?",
    WEB + "limits = { max_ras = 1 }": "[groups.web.limits] max_ras is not known; "
    "did you mean 'max_rss'?",
    WEB + "xyzzy = 1": "[groups.web] xyzzy is not known; known here: concurrency, processes",
    "[supervisor]\nlaese = 1": "[supervisor] laese is not known; did you mean 'lease'?",
    WEB + "autoscale = { cooldwon = 1 }": "[groups.web.autoscale] cooldwon is not known; "
    "did you mean 'cooldown'?",
    "[supervisor]\nrestart = { windwo = 1 }": "[supervisor.restart] windwo is not known; "
    "did you mean 'window'?",
    # what is not there
    "": "there is nothing to run: write [groups.<name>] with its targets",
    "[supervisor]\nenabled = false": "there is nothing to run",
    "[groups.web]": '[groups.web] targets is missing: write targets = ["./workers"]',
    WEB + "min = 2": "[groups.web] min needs max: write max as well",
    WEB + "health_port = 8070": "[groups.web] each worker needs a port of its own",
    WEB + "environment = { A = '${NOPE}' }": "[groups.web.environment] ${NOPE}: there is no such "
    "variable here; set NOPE",
    # what contradicts itself
    WEB + "workers = 2\nmax = 3": "[groups.web] workers cannot be used with min or max",
    WEB + "workers = 2\nmin = 1": "[groups.web] workers cannot be used with min or max",
    WEB + "min = 4\nmax = 3": "[groups.web] min = 4 is above max = 3",
    WEB + "autoscale = {}": "[groups.web] autoscale needs a range: write min and max",
    WEB + "heartbeat_interval = '2s'\nlease = '5s'": "[groups.web] lease is shorter than three "
    "heartbeats: "
    "write 6s or more",
    WEB + "restart = { initial_delay = '9s', max_delay = '1s' }": "[groups.web.restart] "
    "max_delay is shorter",
    WEB
    + "restart = { max_restarts = 50 }": "[groups.web.restart] 50 restarts wait 690.5s together",
    # values of a wrong kind
    "groups = 3": "groups: write a table, [groups]",
    "[groups]\nweb = 3": "[groups] web: write a table, [groups.web]",
    "supervisor = true": "supervisor: write a table, [supervisor]",
    WEB + "limits = 3": "[groups.web] limits: write a table, [groups.web.limits]",
    WEB + "labels = 3": "[groups.web] labels = 3: write a table",
    WEB + "labels = { gpu = true }": "[groups.web.labels] gpu: write text in quotes",
    WEB + "workers = '3'": "[groups.web] workers = '3': write a whole number from 0 to 256",
    WEB + "workers = true": "[groups.web] workers = true: write a whole number",
    WEB + "workers = 2.5": "[groups.web] workers = 2.5: write a whole number",
    "[groups.web]\ntargets = []": "[groups.web] targets = []: write a file, a folder or a module",
    "[groups.web]\ntargets = ['a', 3]": "[groups.web] targets = ['a', 3]: write a file",
    "[groups.web]\ntargets = 3": "[groups.web] targets = 3: write a file",
    WEB + "queues = [3]": "[groups.web] queues = [3]: write a list of queues",
    WEB + "labels = { gpu = [] }": "[groups.web.labels] gpu: write text in quotes",
    WEB + "health_host = 3": "[groups.web] health_host = 3: write text in quotes",
    WEB + "health_host = ' '": "[groups.web] health_host = ' ': write text in quotes",
    WEB + f"workers = '{'x' * 200}'": "xxx...: write a whole number",
    "name = ''": "name = '': fleet name '' is not allowed",
    "zone = 5": "zone = 5: zone name 5 is not a string but int",
    "[supervisor]\nenabled = 'yes'": "[supervisor] enabled = 'yes': write true or false",
    # values out of range
    WEB + "workers = 257": "[groups.web] workers = 257: write a whole number from 0 to 256",
    WEB + "processes = 0": "[groups.web] processes = 0: write a whole number from 1 to 256",
    WEB + "max = 0": "[groups.web] max = 0: write a whole number from 1 to 256",
    WEB + "limits = { max_rss = nan }": "[groups.web.limits] max_rss = nan: write a number from 0",
    WEB + "max = 2\nautoscale = { utilisation = 70 }": "[groups.web.autoscale] utilisation = 70: "
    "write a number from 0.05 to 1",
    # times, queues, words, names
    WEB + "heartbeat_interval = '5x'": "[groups.web] heartbeat_interval = '5x': "
    "write a length of time from 0.05s to 3600s",
    WEB + "heartbeat_interval = '1s1'": "[groups.web] heartbeat_interval = '1s1': "
    "write a length of time",
    WEB + "limits = { drain_timeout = -1 }": "[groups.web.limits] drain_timeout = -1: write a",
    WEB + "start_timeout = '2d'": "[groups.web] start_timeout = '2d': write a length of time",
    WEB + "queues = ['mail:x']": "the weight in 'mail:x' is not from 1 to 1000",
    WEB + "queues = ['no good']": "queue name 'no good' is not allowed",
    WEB + "queues = 5": "[groups.web] queues = 5: write a list of queues",
    WEB + "stall = { policy = 'kil' }": "[groups.web.stall] policy = 'kil': write one of report, "
    "kill; did you mean 'kill'?",
    "name = 'a:b'": "name = 'a:b': fleet name 'a:b' is not allowed: write",
    "namespace = 'Main'": "namespace = 'Main': namespace name 'Main' is not allowed",
    "[groups.'a b']\ntargets = 'x'": "[groups.a b] group name 'a b' is not allowed",
    "[groups.'a:b']\ntargets = 'x'": "[groups.a:b] group name 'a:b' is not allowed: write",
    f"[groups.{'a' * 41}]\ntargets = 'x'": "is not allowed: write at most 40 characters, no ':'",
    "[groups.supervisor]\ntargets = 'x'": "[groups.supervisor] is not a group: write [supervisor]",
    # variables
    "environment = { 'A-B' = 'x' }": "[environment] 'A-B' cannot name a variable",
    "environment = { COORDQ_URL = 'x' }": "[environment] COORDQ_URL cannot be set here: "
    "write url = ... at the top",
    "url = 'redis://${DB'": "url: '${DB' names no variable: write ${NAME}, or $$ for $",
    # not even TOML
    "[groups.web\n": "this is not TOML: ",
    "name = 'a'\nname = 'b'": "this is not TOML: ",
    f"{WEB}{WEB}": "this is not TOML: ",
}


@pytest.mark.parametrize("text", MISTAKES)
def test_an_error_says_what_to_write(text: str) -> None:
    """With the file, the table and the key."""
    with raises_code("invalid-fleet-file") as caught:
        parse(text)

    assert str(caught.value).startswith("fleet.toml:")
    assert MISTAKES[text] in str(caught.value)
    assert caught.value.file == "fleet.toml"


def test_all_errors_are_reported_at_once() -> None:
    """So that one correction is enough."""
    with raises_code("invalid-fleet-file") as caught:
        parse(f"nam = 'x'\n{WEB}heartbeat_interval = 'x'\nprocesses = 0")

    assert len(caught.value.problems) == 3
    assert len(str(caught.value).splitlines()) == 4


def test_errors_contain_no_secrets() -> None:
    """Environments and URLs may contain passwords, and many people read logs."""
    with raises_code("invalid-fleet-file") as caught:
        parse(
            f"{WEB}url = 's3cret ${{'\nenvironment = {{ KEY = 's3cret', B = true }}"
            "\n[groups.mail]\ntargets = 'x'\nworkers = 1\nmax = 1\nenvironment = { K = 's3cret' }"
        )

    assert "s3cret" not in str(caught.value)
    assert "s3cret" not in str(caught.value.facts)


@pytest.mark.parametrize("made", ["missing", "folder", "latin"])
def test_an_unreadable_file_is_named(tmp_path: Path, made: str) -> None:
    """It may be missing, a folder, or no text."""
    file = tmp_path / "fleet.toml"
    if made == "folder":
        file.mkdir()
    elif made == "latin":
        file.write_bytes("name = 'caf\u00e9'".encode("latin-1"))

    with raises_code("invalid-fleet-file", match=r"fleet\.toml"):
        read_file(file, {})
