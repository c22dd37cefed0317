"""Changes one module in small ways, and lists the changes that no test notices.

    scripts/run.py mutate coordq/base/durations.py tests/base/test_durations.py

Cosmic Ray makes the mutants. They are tested in a copy of the checkout, so yours never changes.
A mutant that survives shows a missing assertion, unless it behaves like the original.
"""

from __future__ import annotations

import argparse
import difflib
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names

from generate_sync_client import MARKER

ROOT: Final = Path(__file__).resolve().parents[1]
LIKELY_MISTAKES: Final = re.compile(
    r"AddNot|Delete_|With|NumberReplacer|ZeroIterationForLoop"
    r"|_(Add_Sub|Sub_Add|Mul_Div|Div_Mul|Eq_NotEq|NotEq_Eq|Is_IsNot|IsNot_Is)$"
    r"|_(Lt_LtE|LtE_Lt|Gt_GtE|GtE_Gt|Lt_Gt|Gt_Lt|LtE_GtE|GtE_LtE)$"
)
"""The operators that imitate people. The others turn `+` into `<<`, or change type hints."""
CLEAN_UP_S: Final = 15


def list_mutations(source: str) -> list[tuple[Any, int]]:
    """Returns each possible change, as an operator and the number of its place in the source."""
    nodes = list(ast_nodes(get_ast(source)))
    mutations: list[tuple[Any, int]] = []
    for name in sorted(filter(LIKELY_MISTAKES.search, operator_names())):
        operator = get_operator(name)()
        places = [place for node in nodes for place in operator.mutation_positions(node)]
        mutations += [(operator, number) for number in range(len(places))]
    return mutations


def run_tests(checkout: Path, arguments: list[str], *, timeout_s: float | None = None) -> bool:
    """Returns whether the tests pass. A run that hangs counts as failed."""
    with subprocess.Popen(
        [sys.executable, "-m", "pytest", "-x", "--level", "quick", *arguments],
        cwd=checkout,
        env=os.environ | {"PYTHONPATH": str(checkout)},  # for the workers that tests start
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as pytest:
        try:
            return pytest.wait(timeout_s) == 0
        except subprocess.TimeoutExpired:
            return False
        finally:
            pytest.send_signal(signal.SIGINT)  # lets its fixtures stop their servers
            with suppress(subprocess.TimeoutExpired):
                pytest.wait(CLEAN_UP_S)
            with suppress(ProcessLookupError):
                os.killpg(pytest.pid, signal.SIGKILL)


def write_mutant(checkout: Path, module: Path, mutant: str) -> None:
    """Replaces a module in the copy, and its sync twin if it has one."""
    path = checkout / module
    path.write_text(mutant)
    if MARKER in mutant:
        subprocess.run([sys.executable, checkout / "scripts/generate_sync_client.py"], check=True)
    # Python would trust the bytecode of a mutant that had the same size in the same second.
    for bytecode in path.parent.rglob(f"{path.stem}.*.pyc"):
        bytecode.unlink()


def print_survivor(source: str, mutant: str) -> None:
    """Prints the changed line, with its number."""
    difference = difflib.unified_diff(source.splitlines(), mutant.splitlines(), n=0, lineterm="")
    _old_file, _new_file, *lines = difference
    print("survived", "\n".join(lines), flush=True)


def main() -> int:
    """Tests the mutants. Returns 1 if one of them survives."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--sample", type=int, metavar="N", help="try N random mutants, not all")
    parser.add_argument("--seed", type=int, default=0, help="chooses the sample; default: 0")
    parser.add_argument("module", type=Path, help="the Python file to change")
    parser.add_argument("tests", nargs=argparse.REMAINDER, help="arguments for pytest")
    options = parser.parse_args()
    module = options.module.resolve()
    if not module.is_file() or not module.is_relative_to(ROOT):
        parser.error(f"{options.module} is not a file of this checkout")

    source = module.read_text()
    mutations = list_mutations(source)
    random.Random(options.seed).shuffle(mutations)
    sample = mutations[: options.sample]
    survivors = 0
    with tempfile.TemporaryDirectory() as folder:
        checkout = Path(folder, "checkout")
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "build"))
        began = time.monotonic()
        if not run_tests(checkout, options.tests):
            parser.error("these tests must pass without a mutant, and one of them must be quick")
        timeout_s = 3 * (time.monotonic() - began) + 5
        for operator, number in sample:
            mutant = mutate_code(source, operator, number)
            write_mutant(checkout, module.relative_to(ROOT), mutant)
            if run_tests(checkout, options.tests, timeout_s=timeout_s):
                survivors += 1
                print_survivor(source, mutant)
    print(f"{survivors} of {len(sample)} mutants survived; the module has {len(mutations)}.")
    return 1 if survivors else 0
