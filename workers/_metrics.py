"""Metrics of Python files, and their sums: the results of the tasks in `audit.py`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field, fields
from itertools import chain
from typing import Final

LISTED_MAX: Final = 20
"""How many files and functions a summary lists; more are only counted."""
IMPORTS_MAX: Final = 200
COMPLEX: Final = 25
"""Functions of at least this complexity are analyzed in detail."""


@dataclass(frozen=True, slots=True)
class FunctionMetrics:
    """A function's or method's name, first line number and complexity."""

    name: str
    line: int
    complexity: int


@dataclass(frozen=True, slots=True)
class FileMetrics:
    """The result of `audit_file`."""

    path: str
    lines: int
    code_lines: int
    """Lines without blank lines, comments and docstrings."""
    functions: int
    classes: int
    complexity_sum: int
    """The total complexity of all functions in the file."""
    most_complex: FunctionMetrics | None
    imports: list[str]
    """Distinct top-level packages; "." for relative imports."""
    documented: int
    """The number of documentable objects that have a docstring."""
    documentable: int
    """The number of public classes and functions, plus one for the module."""
    parsed: bool = True
    """False if the file is not valid Python, so that only its lines were counted."""

    @property
    def complexity_mean(self) -> float:
        """The average cyclomatic complexity of the functions; 0 without functions."""
        return self.complexity_sum / self.functions if self.functions else 0.0

    @property
    def complexity_max(self) -> int:
        """The complexity of the most complex function; 0 without functions."""
        return self.most_complex.complexity if self.most_complex else 0

    @property
    def docstring_coverage(self) -> float:
        """The fraction of documentable objects that have a docstring, from 0 to 1."""
        return self.documented / self.documentable if self.documentable else 1.0


@dataclass(frozen=True, slots=True)
class ComplexFunction:
    """A complex function in detail."""

    path: str
    name: str
    line: int
    complexity: int
    lines: int
    depth: int
    """Number of nested blocks."""
    parameters: int


@dataclass(frozen=True, slots=True)
class RankedFile:
    """A file in the ranking by complexity."""

    path: str
    code_lines: int
    functions: int
    complexity_mean: float
    complexity_max: int
    most_complex: str
    """The name of the file's most complex function."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The summed metrics of many files, with short lists of the top files and functions."""

    files: int = 0
    lines: int = 0
    code_lines: int = 0
    functions: int = 0
    classes: int = 0
    complexity_sum: int = 0
    documented: int = 0
    documentable: int = 0
    missing: int = 0
    """The number of files without metrics."""
    unparsed: int = 0
    """The number of files that are not valid Python."""
    complex_functions: int = 0
    top_functions: list[ComplexFunction] = field(default_factory=list)
    """The most complex functions."""
    top_files: list[RankedFile] = field(default_factory=list)
    """The files with the most complex functions."""
    imports: dict[str, int] = field(default_factory=dict)
    """Maps each package to the number of files that import it."""

    @property
    def complexity_mean(self) -> float:
        """The average cyclomatic complexity of all functions; 0 without functions."""
        return self.complexity_sum / self.functions if self.functions else 0.0

    @property
    def docstring_coverage(self) -> float:
        """The fraction of documentable objects that have a docstring, from 0 to 1."""
        return self.documented / self.documentable if self.documentable else 1.0


_COUNTERS: Final = [column.name for column in fields(Summary) if column.type == "int"]


def summarize(files: Iterable[FileMetrics], functions: Iterable[ComplexFunction] = ()) -> Summary:
    """Add up the metrics of files and of their complex functions."""
    analyzed = list(functions)
    return merge(
        [
            *map(_summary_of_file, files),
            Summary(complex_functions=len(analyzed), top_functions=analyzed),
        ]
    )


def merge(summaries: Iterable[Summary]) -> Summary:
    """Adds up summaries, and truncates the merged rankings to their maximum length."""
    parts = list(summaries)
    files = chain.from_iterable(part.top_files for part in parts)
    functions = chain.from_iterable(part.top_functions for part in parts)
    imports: Counter[str] = Counter()
    for part in parts:
        imports.update(part.imports)
    return Summary(
        **{name: sum(getattr(part, name) for part in parts) for name in _COUNTERS},
        top_files=sorted(files, key=_file_rank, reverse=True)[:LISTED_MAX],
        top_functions=sorted(functions, key=_function_rank, reverse=True)[:LISTED_MAX],
        imports=dict(imports.most_common(IMPORTS_MAX)),
    )


def _file_rank(file: RankedFile) -> tuple[int, float, str]:
    return file.complexity_max, file.complexity_mean, file.path


def _function_rank(function: ComplexFunction) -> tuple[int, int, str, int]:
    return function.complexity, function.depth, function.path, function.line


def _summary_of_file(file: FileMetrics) -> Summary:
    ranked = RankedFile(
        path=file.path,
        code_lines=file.code_lines,
        functions=file.functions,
        complexity_mean=round(file.complexity_mean, 2),
        complexity_max=file.complexity_max,
        most_complex=file.most_complex.name if file.most_complex else "",
    )
    return Summary(
        files=1,
        lines=file.lines,
        code_lines=file.code_lines,
        functions=file.functions,
        classes=file.classes,
        complexity_sum=file.complexity_sum,
        documented=file.documented,
        documentable=file.documentable,
        unparsed=0 if file.parsed else 1,
        top_files=[ranked] if file.functions else [],
        imports=dict.fromkeys(file.imports, 1),
    )
