"""`coordq judges`: runs judges, manages their keys and the judge list, and verifies verdicts."""

from __future__ import annotations

from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

import coordq
from coordq.base import settings
from coordq.base.json_fields import parse_object
from coordq.coordination.consensus.store_url import configured_consensus_url
from coordq.errors import InvalidOption
from coordq.interfaces.cli.click_base import CLIGroup, option, option_group
from coordq.interfaces.cli.consensus_option import consensus_option, consensus_url
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import DESCRIPTORS, ID
from coordq.interfaces.cli.process_options import log_options
from coordq.interfaces.cli.shared_options import read_input
from coordq.interfaces.cli.views.table import Column, Columns, print_table, print_text
from coordq.interfaces.cli.views.verdict import verdict_fields

if TYPE_CHECKING:
    from coordq.coordination.verdicts.judges._sync.api import JudgesAPI
    from coordq.coordination.verdicts.protocol.certificate import Certificate
    from coordq.coordination.verdicts.protocol.judge_list import JudgeInfo, JudgeList

_EXAMPLES: Final = """\b
Examples:
  coordq judges key operator.key
  coordq judges create --key operator.key --file judges.json
  coordq judges admit ann PUBLIC_KEY --owner acme --key operator.key --file judges.json
  coordq judges verify certificate.json --file judges.json
"""
_COLUMNS: Final[Columns[JudgeInfo]] = (
    Column("Judge", lambda judge: judge.name),
    Column("State", lambda judge: "excluded" if judge.excluded else "admitted"),
    Column("Owner", lambda judge: judge.owner),
    Column("Role", lambda judge: judge.role),
    Column("Model", lambda judge: judge.model),
    Column("Public key", lambda judge: judge.public_key, truncate=True),
)
_COUNTERS: Final = ("signed", "missed", "late", "bad_signatures", "equivocations")
_group_option = option("--group NAME", "The group of judges.", default="default")
_place_options = option_group(
    _group_option,
    option("--file PATH", "The list, also COORDQ_JUDGES_FILE. Default: in the consensus store."),
    consensus_option,
)
_read_options = option_group(
    _place_options,
    option(
        "--operator-public-key KEY",
        "Reject a list signed by any other key, also COORDQ_OPERATOR_PUBLIC_KEY.",
    ),
)
_process_options = option_group(
    option(
        "--concurrency N",
        "How many tasks a judge runs at once.",
        type=click.IntRange(1, 10_000),
        default=16,
    ),
    log_options,
    option("--name", hidden=True, allow_from_autoenv=False),
    option("--spawner-fds", type=DESCRIPTORS, default=(), hidden=True, allow_from_autoenv=False),
)
_change_options = option_group(
    option("--key PATH", "The file with the operator's private key.", required=True), _place_options
)


@click.group("judges", cls=CLIGroup, epilog=_EXAMPLES)
def judges_command(_cli: GlobalOptions) -> None:
    """Admit and run the agents that sign verdicts, and check their signatures."""


def _judges(cli: GlobalOptions) -> JudgesAPI:
    from coordq.coordination.consensus._sync.api import ConsensusAPI
    from coordq.coordination.verdicts.judges._sync.api import JudgesAPI

    redis = cli.address
    consensus = ConsensusAPI(configured_consensus_url(cli.consensus), redis)
    return JudgesAPI(click.get_current_context().with_resource(consensus), redis.namespace)


def _summary(judges: JudgeList) -> str:
    return (
        f"Version {judges.version} of the group {judges.group}: {len(judges.active)} admitted, "
        f"{3 * judges.faults + 1} needed."
    )


@judges_command.command("run")
@click.argument("targets", nargs=-1, required=True, metavar="TARGET...")
@option("--key PATH", "The file with this judge's private key.", required=True)
@option("--journal PATH", "The file that records the judge's votes. Default: next to the key.")
@_read_options
@_process_options
def judges_run(cli: GlobalOptions, *, key: str, **options: Any) -> None:
    """Run a judge with the agents in a file, folder or module.

    Unlike a worker, a judge needs only the Redis user that `coordq acl judge` prints. Run one
    process for each key, and keep the --journal file, which records its votes. Without that file
    the judge may contradict what it has signed.

    \f
    A judge's Redis user can write only to its own stream. But Redis has no quotas for users, so a
    hostile judge can still use up the server's memory or connections. Remove such a user with `ACL
    DELUSER`.

    `coordq agent list` shows a judge with the role `judge`, unless an agent of that name is
    registered already, or its Redis user was created by `coordq acl judge`.
    """  # noqa: D301 - click's markers
    _run_judges(cli, [Path(key)], **options)


@judges_command.command("dev")
@click.argument("targets", nargs=-1, required=True, metavar="TARGET...")
@option("--judge NAME", "An agent that becomes a judge. Give at least four.", multiple=True)
@_process_options
def judges_dev(cli: GlobalOptions, *, judge: tuple[str, ...], **options: Any) -> None:
    """Run four judges in one process, to try verdicts out.

    The judge list is written to COORDQ_JUDGES_FILE, and the keys next to that file. These judges
    can outvote a faulty agent, but give no protection against an attacker on this machine.
    """
    from coordq.coordination.verdicts.judges.judge import DEV_JUDGES, set_up_dev_judges

    if (file := settings.get("JUDGES_FILE")) is None:
        raise click.UsageError(
            "Callers, workers and judges need the list: `export COORDQ_JUDGES_FILE=judges.json`."
        )
    if 0 < len(set(judge)) < len(DEV_JUDGES):
        raise click.UsageError("Too few judges to outvote a faulty one: name at least four.")
    keys = set_up_dev_judges(Path(file).expanduser(), cli.address.namespace, judge or DEV_JUDGES)
    _run_judges(cli, keys, **options)


def _run_judges(
    cli: GlobalOptions,
    keys: list[Path],
    *,
    name: str | None,
    log_format: Any,
    log_level: str,
    **options: Any,
) -> None:
    from coordq.coordination.verdicts.judges.judge import JudgeSettings, run_judges
    from coordq.work.process.logs import configure

    who = keys[0].stem if len(keys) == 1 else "dev"
    configure(name or who, form=log_format, level=log_level, everything=False, role="judge")
    run_judges(JudgeSettings(cli.address, consensus=consensus_url(cli), **options), keys)


@judges_command.command("key")
@click.argument("path")
@option("--show", "Print the public key of an existing file.", is_flag=True)
def judges_key(cli: GlobalOptions, *, path: str, show: bool) -> None:
    """Write a new private key to a file, and print its public key."""
    from coordq.coordination.verdicts.judges.files import create_key, read_key

    key = read_key(path) if show else create_key(path)
    cli.print({"public_key": key.public_key}, key.public_key)


@judges_command.command("create")
@option("--faults N", "How many judges may lie. The list needs 3N+1.", type=int, default=1)
@_change_options
def judges_create(cli: GlobalOptions, **options: Any) -> None:
    """Create an empty list of judges, which only the holder of --key can change."""
    judges = _judges(cli).create(**options)
    cli.print(judges, _summary(judges))


@judges_command.command("admit")
@click.argument("name")
@click.argument("public_key")
@option("--owner TEXT", "Who controls the judge's key. Must be unique.", required=True)
@option("--role TEXT", "The judge's role, shown with each verdict.", default="")
@option("--model TEXT", "The judge's model, shown with each verdict.", default="")
@_change_options
def judges_admit(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Add a judge to the list of judges."""
    judges = _judges(cli).admit(name, **options)
    cli.print(judges, f"Admitted {name}. {_summary(judges)}")


@judges_command.command("list")
@_read_options
def judges_list(cli: GlobalOptions, **options: Any) -> None:
    """List the judges. With --json, print the signed list, which works as a --file."""
    from coordq.work.flows.similar_agents import diversity_warnings

    judges = _judges(cli).list(**options)
    cli.print(judges, _summary(judges), f"Signed by {judges.operator_public_key}")
    if not cli.json:
        print_table(_COLUMNS, judges.judges, empty="There are no judges.")
        print_text(*diversity_warnings(judges.active))


@judges_command.command("exclude")
@click.argument("evidence_file")
@_change_options
def judges_exclude(cli: GlobalOptions, *, evidence_file: str, **options: Any) -> None:
    """Exclude a judge on evidence that it signed contradicting votes."""
    from coordq.coordination.verdicts.protocol.evidence import Evidence

    evidence = Evidence.decode(read_input(evidence_file).encode())
    judges = _judges(cli).exclude(evidence, **options)
    cli.print(judges, f"Excluded {evidence.judge}. {_summary(judges)}")


@judges_command.command("readmit")
@click.argument("name")
@_change_options
def judges_readmit(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Reverse the exclusion of a judge."""
    judges = _judges(cli).readmit(name, **options)
    cli.print(judges, f"Readmitted {name}. {_summary(judges)}")


@judges_command.command("remove")
@click.argument("name")
@_change_options
def judges_remove(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Remove a judge that leaves the group."""
    judges = _judges(cli).remove(name, **options)
    cli.print(judges, f"Removed {name}. {_summary(judges)}")


@judges_command.command("replace-key")
@click.argument("name")
@click.argument("public_key")
@_change_options
def judges_replace_key(cli: GlobalOptions, *, name: str, **options: Any) -> None:
    """Give a judge a new public key."""
    judges = _judges(cli).replace_key(name, **options)
    cli.print(judges, f"Replaced the key of {name}. {_summary(judges)}")


@judges_command.command("verify")
@click.argument("document")
@_read_options
def judges_verify(cli: GlobalOptions, *, document: str, **options: Any) -> None:
    """Verify a verdict's certificate, or evidence against a judge.

    The signatures are checked against the list of judges. With --file, this works offline. The exit
    code is 0 if the document is valid, and 1 if it is not.
    """
    from coordq.coordination.verdicts.protocol.certificate import Certificate
    from coordq.coordination.verdicts.protocol.evidence import Evidence

    data = read_input(document).encode()
    judges = _trusted_list(cli, **options)
    # Evidence against a judge has a `judge` field, and a verdict's certificate does not.
    if "judge" in parse_object(data):
        evidence = Evidence.decode(data)
        evidence.verify(judges)
        text = f"Valid evidence: {evidence.judge} signed two votes that contradict each other."
        cli.print({"valid": "evidence", "judge": evidence.judge}, text)
    else:
        certificate = Certificate.decode(data)
        certificate.verify(judges)
        _print_certificate(cli, certificate)


def _print_certificate(cli: GlobalOptions, certificate: Certificate) -> None:
    decision = certificate.decision
    value = certificate.value
    facts = {
        "valid": "certificate",
        "task": decision.task,
        "request_id": decision.request_id,
        "arguments_json": decision.arguments.decode(errors="replace"),
        "value_json": None if value is None else value.decode(errors="replace"),
        "signers": certificate.signers,
        "warnings": decision.warnings,
    }
    cli.print(
        facts,
        f"Valid certificate, signed by {', '.join(certificate.signers)}.",
        f"Request {decision.request_id}: {decision.task} {facts['arguments_json']}",
        "The judges agree on no answer." if value is None else f"Value: {facts['value_json']}",
        *decision.warnings,
    )


def _trusted_list(
    cli: GlobalOptions, *, group: str, file: str | None, operator_public_key: str | None
) -> JudgeList:
    """Returns the judge list from a file, or else from the consensus store.

    A list from a file need not match this command's namespace and group. This lets a third party
    verify a certificate from someone else's fleet.
    """
    from coordq.coordination.verdicts.judges.files import read_judge_list

    if operator_public_key is None:
        operator_public_key = settings.get("OPERATOR_PUBLIC_KEY")
    if path := file or settings.get("JUDGES_FILE"):
        return read_judge_list(path, operator_public_key)
    return _judges(cli).list(group, operator_public_key=operator_public_key)


@judges_command.command("verdict")
@click.argument("task_id", type=ID, metavar="ID")
@option("--certificate FILE", "Save the certificate, for `coordq judges verify`.")
@consensus_option
def judges_verdict(cli: GlobalOptions, *, task_id: str, certificate: str | None) -> None:
    """Verify the verdict of a task, and show it with its judges and their dissent."""
    verdict = cli.client.verdicts.get(task_id)
    if certificate:
        _save(Path(certificate), verdict.certificate.encode())
    cli.print_fields(verdict, verdict_fields)


@judges_command.command("records")
@_group_option
@consensus_option
def judges_records(cli: GlobalOptions, *, group: str) -> None:
    """Show how each judge has behaved.

    Late votes are normal, since a verdict waits only for a quorum. A judge is never excluded for
    dissenting.
    """
    records = cli.client.verdicts.records(group)
    listed = [{"judge": name, **record.to_json()} for name, record in records.items()]
    cli.print_table(listed, _RECORD_COLUMNS, empty="The list has no judges.")


def _agreement(record: dict[str, Any]) -> str:
    share = record["agreement"]
    low, high = record["agreement_interval"]
    return "" if share is None else f"{share:.0%} ({low:.0%} to {high:.0%})"


_RECORD_COLUMNS: Final[Columns[Any]] = (
    Column("Judge", itemgetter("judge")),
    *(
        Column(name.replace("_", " ").capitalize(), itemgetter(name), right=True)
        for name in _COUNTERS
    ),
    Column("Agreement (95 % interval)", _agreement),
)


@judges_command.command("evidence")
@option("--save FOLDER", "Write NAME.evidence for each judge, for `coordq judges exclude`.")
@_group_option
@consensus_option
def judges_evidence(cli: GlobalOptions, *, save: str | None, group: str) -> None:
    """List the judges that signed contradicting votes."""
    all_evidence = cli.client.verdicts.evidence(group)
    if save:
        for evidence in all_evidence:
            _save(Path(save, f"{evidence.judge}.evidence"), evidence.encode())
    columns: Columns[coordq.Evidence] = (
        Column("Judge", lambda evidence: evidence.judge),
        Column("List version", lambda evidence: str(evidence.list_version), right=True),
        Column("Decision", lambda evidence: evidence.decision_id, truncate=True),
    )
    cli.print_table(all_evidence, columns, empty="There is no evidence against any judge.")


def _save(path: Path, data: bytes) -> None:
    try:
        path.write_bytes(data)
    except OSError as error:
        raise InvalidOption(f"{path} was not written: {error.strerror}. Check the path.") from error
