"""`coordq judges verdict`, `records` and `evidence`: what judges have decided and done."""

from __future__ import annotations

from operator import itemgetter
from pathlib import Path
from typing import Any, Final

import click

import coordq
from coordq.errors import InvalidOption
from coordq.interfaces.cli.click_base import CLICommand, option
from coordq.interfaces.cli.consensus_option import consensus_option
from coordq.interfaces.cli.global_options import GlobalOptions
from coordq.interfaces.cli.param_types import ID
from coordq.interfaces.cli.views.table import Column, Columns
from coordq.interfaces.cli.views.verdict import verdict_fields

_COUNTERS: Final = ("signed", "missed", "late", "bad_signatures", "equivocations")
_group_option = option("--group NAME", "The group of judges.", default="default")


@click.command("verdict", cls=CLICommand)
@click.argument("task_id", type=ID, metavar="ID")
@option("--certificate FILE", "Save the certificate, for `coordq judges verify`.")
@consensus_option
def verdict_command(cli: GlobalOptions, *, task_id: str, certificate: str | None) -> None:
    """Verify the verdict of a task, and show it with its judges and their dissent."""
    verdict = cli.client.verdicts.get(task_id)
    if certificate:
        _save(Path(certificate), verdict.certificate.encode())
    cli.print_fields(verdict, verdict_fields)


@click.command("records", cls=CLICommand)
@_group_option
@consensus_option
def records_command(cli: GlobalOptions, *, group: str) -> None:
    """Show how each judge has behaved.

    Late votes are normal, since a verdict waits only for a quorum. Dissent excludes nobody.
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


@click.command("evidence", cls=CLICommand)
@option("--save FOLDER", "Write NAME.evidence for each judge, for `coordq judges exclude`.")
@_group_option
@consensus_option
def evidence_command(cli: GlobalOptions, *, save: str | None, group: str) -> None:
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
        raise InvalidOption(f"{path} was not written: {error.strerror}. Name another.") from error
