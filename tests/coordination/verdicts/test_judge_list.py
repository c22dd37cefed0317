"""Administration: keys, the signed list in a file and in each store, and the commands."""

from __future__ import annotations

import json
import os
import stat
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

import coordq
from coordq.coordination.verdicts.judges._sync.api import JudgesAPI
from coordq.coordination.verdicts.judges.files import read_judge_list, read_key, write_judge_list
from coordq.coordination.verdicts.judges.judge import set_up_dev_judges
from coordq.coordination.verdicts.protocol.judge_list import (
    admit_judge,
    exclude_judge,
    new_judge_list,
    readmit_judge,
    remove_judge,
    replace_judge_key,
)
from coordq.coordination.verdicts.protocol.messages import Phase
from coordq.coordination.verdicts.protocol.signing_key import SigningKey
from coordq.interfaces.checks.coordination_checks import check_judges
from coordq.interfaces.checks.inspection import Inspection
from coordq.interfaces.cli.root import cli
from tests.coordination.consensus.stand_in_etcd import StandInEtcd
from tests.coordination.consensus.stand_in_etcd import stand_in as stand_in  # noqa: PLC0414 - a fixture
from tests.coordination.consensus.stores import start_cluster
from tests.coordination.verdicts.simulator import (
    KEYS,
    OPERATOR,
    decision_of,
    judge_info,
    list_of,
    vote_of,
)
from tests.pages import DOCS
from tests.raising import raises_code

NEW = KEYS[9].public_key
SECRET = (b"o" * 32).hex()


def judges(words: str) -> Result:
    """Runs `coordq judges` where no Redis can be reached."""
    return CliRunner(env={"COORDQ_URL": "redis://127.0.0.1:1"}).invoke(cli, f"judges {words}")


def evidence_against_j0(judge_list: coordq.JudgeList) -> coordq.Evidence:
    """Two answers in one decision."""
    decision = decision_of(4, "equal", judge_list=judge_list)
    first, second = (vote_of(decision, Phase.ANSWER, 0, value) for value in (b"1", b"2"))
    return coordq.Evidence("j0", judge_list.version, decision.id, first, second)


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with keys, a list of four, a certificate, evidence, and forgeries of them."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COORDQ_JUDGES_FILE", "list")
    monkeypatch.delenv("COORDQ_NAMESPACE", raising=False)
    keys = (("op", SECRET, 0o600), ("open", SECRET, 0o640), ("other", "ab" * 32, 0o600))
    for name, seed, mode in keys:
        Path(name).write_text(f"coordq-ed25519-private-key:{seed}\n")
        Path(name).chmod(mode)
    decision, evidence = decision_of(), evidence_against_j0(list_of(4))
    votes = tuple(vote_of(decision, Phase.COMMIT, judge, b"42") for judge in range(3))
    write_judge_list("list", list_of(4))
    write_judge_list("forged", replace(list_of(4), version=9))
    Path("certificate").write_bytes(coordq.Certificate(decision, b"42", votes).encode())
    Path("short").write_bytes(coordq.Certificate(decision, b"42", votes[:2]).encode())
    Path("evidence").write_bytes(evidence.encode())
    Path("framed").write_bytes(replace(evidence, judge="j1").encode())
    Path("repeated").write_bytes(replace(evidence, second=evidence.first).encode())


@pytest.mark.long
def test_the_examples_of_the_guide_run() -> None:
    """As they are pasted."""
    guide = (DOCS / "internals/verdict-protocol.md").read_text()
    shell, python = (guide.split(f"```{kind}\n")[1].split("```")[0] for kind in ("sh", "python"))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    given = {f"{name}_bytes": Path(name).read_bytes() for name in ("list", "certificate")}

    printed = subprocess.check_output(["sh", "-ec", shell], env=os.environ | {"PATH": path})
    exec(python, {"coordq": coordq, "operator_public_key": OPERATOR.public_key, **given})  # noqa: S102 - our own page

    assert b"4 admitted, 4 needed" in printed
    assert b"All 4 agents have the role 'reviewer'" in printed


def test_a_new_key_is_private() -> None:
    """Only the public half is printed."""
    printed = judges("key keys/ann").output

    assert stat.S_IMODE(Path("keys/ann").stat().st_mode) == 0o600
    assert printed == judges("key keys/ann --show").output == read_key("keys/ann").public_key + "\n"


def test_certificate_and_evidence_are_checked_offline() -> None:
    """An outsider needs two files, and no server."""
    Path("copy").write_text(judges("list --json").output)

    assert "Value: 42" in judges("verify certificate --file copy --namespace other").output
    assert "Valid evidence: j0" in judges("verify evidence --file copy").output


def test_an_exclusion_is_reversible_and_needs_new_evidence_then() -> None:
    """Otherwise anybody who kept the old evidence could undo the readmission."""
    judges(f"admit eve {NEW} --owner eve --key op")

    assert "Excluded j0. Version 3" in judges("exclude evidence --key op").output
    assert "Version 3" in judges("exclude evidence --key op").output
    assert "excluded" in judges("list").output
    assert "5 admitted" in judges("readmit j0 --key op").output
    assert "since its last admission" in judges("exclude evidence --key op").output
    Path("evidence").write_bytes(evidence_against_j0(read_judge_list("list")).encode())
    assert "4 admitted" in judges("exclude evidence --key op").output
    assert "Removed j0" in judges("remove j0 --key op").output


def test_evidence_for_a_future_list_excludes_nobody() -> None:
    """It would stay valid after every readmission."""
    with raises_code("invalid-evidence", match="from version 9"):
        exclude_judge(list_of(5), evidence_against_j0(replace(list_of(5), version=9)), OPERATOR)


def test_a_key_is_replaced_in_the_smallest_group() -> None:
    """There the judge can neither be removed first, nor be admitted a second time."""
    judges(f"replace-key j0 {NEW} --key op")

    assert ("j0", NEW) in [(one.name, one.public_key) for one in read_judge_list("list").judges]


def test_a_proof_of_work_admits_one_key_to_one_group(redis_url: str) -> None:
    """It cannot be spent twice."""
    with coordq.connect(redis_url) as client:
        first, _ = (
            client.judges.create(key="op", work_bits=12, file=one, group=one) for one in "ab"
        )
        proof = first.find_proof_of_work(NEW)
        admit = partial(client.judges.admit, "eve", owner="eve", key="op", file="a", group="a")

        with pytest.raises(coordq.CoordqError, match="4,096 hashes"):
            admit(NEW)
        with pytest.raises(coordq.CoordqError, match="no valid proof"):
            admit(NEW, proof_of_work=proof, file="b", group="b")
        with pytest.raises(coordq.CoordqError, match="no valid proof"):
            admit(KEYS[8].public_key, proof_of_work=proof)
        assert admit(NEW, proof_of_work=proof).judges[-1].public_key == NEW
        with pytest.raises(coordq.CoordqError, match="from 0 to 40"):
            client.judges.create(key="op", work_bits=41, file="c")


def test_a_client_refuses_a_list_that_does_not_follow_the_last() -> None:
    """Who can write the file or the register cannot bring an excluded judge back."""
    stranger = new_judge_list(KEYS[9], namespace="main")
    fork = admit_judge(list_of(4), judge_info(5), OPERATOR)
    with coordq.connect_consensus() as consensus:
        api = JudgesAPI(consensus, "main")
        api.admit("eve", NEW, owner="eve", key="op")
        for put, why in ((list_of(4), "older"), (fork, "differs"), (stranger, "another operator")):
            write_judge_list("list", put)

            with raises_code("invalid-judge-list", match=why):
                api.list()


def admit_five_at_once_and_exclude_one(api: JudgesAPI) -> None:
    """Changes a new list from several threads."""
    api.create(key="op")
    with ThreadPoolExecutor(5) as pool:
        lists = pool.map(
            lambda judge: api.admit(judge.name, judge.public_key, owner=judge.owner, key="op"),
            map(judge_info, range(5)),
        )
    assert sorted(one.version for one in lists) == [2, 3, 4, 5, 6]
    api.exclude(evidence_against_j0(api.create(key="op")), key="op")


def test_no_change_of_a_file_is_lost() -> None:
    """Two lists with one version would split the judges."""
    Path("list").unlink()
    with coordq.connect_consensus() as consensus:
        admit_five_at_once_and_exclude_one(JudgesAPI(consensus, "main"))

    assert len(read_judge_list("list").active) == 4


@pytest.mark.integration
def test_changes_are_committed_by_the_store(
    redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another client reads the exclusion, and no concurrent change is lost."""
    monkeypatch.delenv("COORDQ_JUDGES_FILE")
    assert "COORDQ_JUDGES_FILE or COORDQ_CONSENSUS" in judges("list").output
    with start_cluster() as cluster:
        with coordq.connect(redis_url, namespace=namespace, consensus=cluster.url) as client:
            admit_five_at_once_and_exclude_one(client.judges)
            assert client.judges.list(stale=True).version == 7
        read = f"list --consensus {cluster.url} --namespace {namespace}"
        assert "Set COORDQ_OPERATOR_PUBLIC_KEY" in judges(read).output  # any worker writes there
        shown = judges(f"{read} --operator-public-key {OPERATOR.public_key}").output

    assert "Version 7 of the group default: 4 admitted" in shown


@pytest.mark.integration
@pytest.mark.parametrize(
    ("words", "code", "message"),
    [
        ("key op", "invalid-signing-key", "File exists"),
        ("create --key missing", "invalid-signing-key", "cannot be read"),
        ("create --key list", "invalid-signing-key", "is not a private key"),
        ("create --key open", "invalid-signing-key", "chmod 600"),
        (
            f"create --key coordq-ed25519-private-key:{SECRET}",
            "invalid-signing-key",
            "Name its file",
        ),
        ("create --key other", "conflict", "a list of judges already"),
        ("create --key op --faults 0", "invalid-option", "from 1 to 21"),
        (f"admit eve {NEW} --owner eve --key other", "invalid-signing-key", "Only the operator"),
        (f"admit e/ve {NEW} --owner eve --key op", "invalid-name", "is not allowed"),
        (f"admit eve {'0' * 64} --owner eve --key op", "invalid-signing-key", "not an Ed25519 key"),
        (f"admit eve {NEW} --owner '' --key op", "invalid-option", "1 to 100 printable"),
        (f"admit eve {NEW} --owner 'OWNER 1' --key op", "invalid-judge-list", "same owner"),
        (f"admit j1 {NEW} --owner eve --key op", "invalid-judge-list", "same name"),
        (f"replace-key j0 {KEYS[1].public_key} --key op", "invalid-judge-list", "same public key"),
        (f"replace-key j0 {OPERATOR.public_key} --key op", "invalid-judge-list", "as the operator"),
        ("list --file missing", "judge-not-found", "no list of judges"),
        ("list --file forged", "invalid-judge-list", "changed after it was signed"),
        ("list --file op", "invalid-judge-list", "cannot be read"),
        ("list --group other", "invalid-judge-list", "is for the group 'default'"),
        (f"list --operator-public-key {NEW}", "invalid-judge-list", "another operator"),
        ("readmit j0 --key other", "invalid-signing-key", "Only the operator"),
        ("readmit eve --key op", "judge-not-found", "has no judge 'eve'"),
        ("remove j0 --key op", "too-few-judges", "would have 3 judges"),
        ("exclude evidence --key op", "too-few-judges", "Admit another judge first"),
        ("exclude framed --key op", "invalid-evidence", "did not sign both"),
        ("verify repeated", "invalid-evidence", "do not contradict"),
        ("verify short", "invalid-certificate", "3 different judges"),
        ("verify list", "invalid-certificate", "cannot be read"),
    ],
)
def test_bad_input_is_refused(words: str, code: str, message: str) -> None:
    """With a code and a reason, without a secret, and without a change."""
    result = judges(f"{words} --json")
    error = json.loads(result.output)["error"]

    assert error["code"] == code
    assert message in error["message"]
    assert SECRET not in result.output
    assert read_judge_list("list") == list_of(4)


def test_the_votes_of_two_phases_are_no_evidence() -> None:
    """An honest judge signs both."""
    listed = list_of(4)
    decision = decision_of(4, "equal", judge_list=listed)
    first, second = (vote_of(decision, phase, 0, b"1") for phase in list(Phase)[:2])

    with pytest.raises(coordq.CoordqError, match="do not contradict"):
        coordq.Evidence("j0", listed.version, decision.id, first, second).verify(listed)


def test_a_change_that_was_made_already_makes_no_new_version() -> None:
    """Operators repeat a command whose reply was lost, and each version restarts open decisions."""
    listed = list_of(4)

    assert admit_judge(listed, judge_info(0), OPERATOR) == listed
    assert readmit_judge(listed, "j0", OPERATOR) == listed
    assert replace_judge_key(listed, "j0", KEYS[0].public_key, OPERATOR) == listed


def test_a_judge_may_leave_a_list_that_is_still_being_filled() -> None:
    """It decides nothing yet."""
    assert len(remove_judge(list_of(3), "j0", OPERATOR).judges) == 2
    with raises_code("too-few-judges"):
        remove_judge(list_of(4), "j0", OPERATOR)


MISTAKES: dict[str, tuple[Callable[[Any], object], str]] = {
    "a number as owner": (lambda odd: replace(judge_info(0), owner=odd), "invalid-option"),
    "a space around an owner": (lambda _: replace(judge_info(0), owner="ann "), "invalid-option"),
    "a number as public key": (
        lambda odd: replace(judge_info(0), public_key=odd),
        "invalid-signing-key",
    ),
    "a number as seed": (SigningKey, "invalid-signing-key"),
    "a short seed": (lambda _: SigningKey(b"short"), "invalid-signing-key"),
    "a mistyped operator": (
        lambda _: coordq.JudgeList.decode(list_of(4).encode(), "ab"),
        "invalid-signing-key",
    ),
}


@pytest.mark.parametrize(("mistake", "code"), MISTAKES.values(), ids=MISTAKES)
def test_keys_and_owners_are_checked(mistake: Callable[[Any], object], code: str) -> None:
    """With a space, one owner could pass for two."""
    with raises_code(code):
        mistake(7)


def test_a_list_has_a_limited_length() -> None:
    """Each certificate contains it."""
    with raises_code("invalid-judge-list", match="at most 256"):
        replace(list_of(4), judges=(judge_info(0),) * 257)


def test_a_list_in_etcd_is_trusted_only_with_its_operator_and_never_goes_back(
    redis_url: str, stand_in: StandInEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Any worker can write there. A stale read gives the newest list that the client has seen."""
    monkeypatch.delenv("COORDQ_JUDGES_FILE")
    with (
        coordq.connect(redis_url, consensus=stand_in.url) as operator,
        coordq.connect(redis_url, consensus=stand_in.url) as client,
    ):
        with raises_code("judge-not-found"):
            client.judges.list(stale=True)
        operator.judges.create(key="op")
        with raises_code("invalid-setting", match="COORDQ_OPERATOR_PUBLIC_KEY"):
            client.judges.list(stale=True)
        client.judges.list(operator_public_key=OPERATOR.public_key)
        backup = dict(stand_in.pairs)
        operator.judges.admit("eve", NEW, owner="eve", key="op")
        assert client.judges.list(stale=True).version == 2

        for restored in ({}, backup):
            stand_in.pairs = restored
            assert client.judges.list(stale=True).version == 2
        with raises_code("invalid-judge-list", match="older than version 2"):
            client.judges.list()


def test_only_evidence_excludes_a_judge(client: coordq.Client) -> None:
    """The error names the way to remove one without."""
    name: Any = "j0"

    with raises_code("invalid-evidence", match="use `remove`"):
        client.judges.exclude(name, key="op")


def test_the_judges_for_development_keep_their_keys_and_replace_no_real_list(
    tmp_path: Path,
) -> None:
    """Their journals belong to those keys."""
    files = set_up_dev_judges(file := tmp_path / "dev", "main")
    first = read_judge_list(file)
    assert set_up_dev_judges(file, "main") == files

    file.unlink()
    set_up_dev_judges(file, "main")
    assert read_judge_list(file) == first
    with raises_code("conflict", match="was not made by"):
        set_up_dev_judges(Path("list"), "main")


def test_doctor_wants_enough_judges_and_a_known_operator(
    redis_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without a list it says nothing."""

    def grades() -> list[str]:
        with coordq.connect(redis_url) as client:
            return [found.grade for found in check_judges(Inspection(client))]

    assert grades() == ["warn"]
    monkeypatch.setenv("COORDQ_OPERATOR_PUBLIC_KEY", OPERATOR.public_key)
    assert grades() == ["ok"]
    write_judge_list("three", list_of(3))
    monkeypatch.setenv("COORDQ_JUDGES_FILE", "three")
    assert grades() == ["bad"]
    monkeypatch.delenv("COORDQ_JUDGES_FILE")
    assert grades() == []
