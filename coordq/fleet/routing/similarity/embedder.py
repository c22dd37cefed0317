"""The `Embedder` protocol, and functions to select an embedder and validate its output."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

from coordq.base import settings
from coordq.base.vectors import require_numpy
from coordq.errors import CoordqError, InvalidSetting
from coordq.fleet.routing.similarity.lexical import LexicalEmbedder
from coordq.fleet.routing.similarity.sentence_encoder import SentenceEncoder, installed

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    type Matrix = NDArray[np.float32]

DIMENSIONS_MAX: Final = 16_384
NAMES: Final = ("lexical", "semantic")
"""The names of the built-in embedders. See `choose`."""


@runtime_checkable
class Embedder(Protocol):
    """Turns texts into vectors, which are similar for similar texts.

    The same text always gets the same vector. Vectors need not be normalized, because only their
    directions are compared.
    """

    name: str
    """The embedder's name, as shown in decisions and reports."""
    threshold: float
    """The default minimum similarity for a match, from -1 to 1.

    A router with more than 25 routes raises this threshold. The right value depends on the
    embedder. See `scripts/run.py evaluate-routes`.
    """

    def embed(self, texts: Sequence[str], /) -> Any:
        """Returns a vector for each text, in a form that numpy can convert to an array."""
        ...


type Embedding = Embedder | str | Callable[[list[str]], Any] | None
"""The ways to specify an embedder: an object, a name, a function, or None for the default."""


class CallableEmbedder:
    """Adapts a plain function to the `Embedder` protocol."""

    def __init__(
        self, function: Callable[[list[str]], Any], *, name: str = "", threshold: float = 0.5
    ) -> None:
        self.name = name or getattr(function, "__name__", type(function).__name__)
        self.threshold = threshold
        self._function = function

    def embed(self, texts: Sequence[str]) -> Any:
        return self._function(list(texts))


def choose(embedder: Embedding = None) -> Embedder:
    """Returns the embedder for a name, object or function.

    A name with a slash refers to a fastembed model or a folder. None selects the one that
    COORDQ_ROUTING_EMBEDDER names, or else the semantic one.

    Raises InvalidSetting for an unknown name, or if the embedder's dependencies or model cannot be
    loaded.
    """
    if embedder is None:
        embedder = _default_name()
    if embedder == SentenceEncoder.name:
        return SentenceEncoder()
    if isinstance(embedder, str) and "/" in embedder:
        return SentenceEncoder(embedder)
    # Check for numpy only after the `SentenceEncoder` cases above. That class has its own error for
    # missing dependencies, which recommends one extra that installs them all.
    require_numpy()
    if embedder == LexicalEmbedder.name:
        return LexicalEmbedder()
    if isinstance(embedder, str):
        raise InvalidSetting(
            f"There is no embedder {embedder!r}. Use {', '.join(NAMES)}, the name of a fastembed "
            "model, or a function.",
            embedder=embedder,
        )
    if isinstance(embedder, Embedder):
        return embedder
    if callable(embedder):
        return CallableEmbedder(embedder)
    raise InvalidSetting(
        f"{type(embedder).__name__} is not an embedder. Pass a name, an object with name, threshold"
        " and embed(texts), or a function of a list of texts.",
        embedder=type(embedder).__name__,
    )


def _default_name() -> str:
    if name := settings.get("ROUTING_EMBEDDER"):
        return name
    # The lexical embedder is never the default: it sends more requests to a wrong route than to the
    # right one, unless they use the words of the routes.
    if not installed():
        raise InvalidSetting(
            "Routing needs an embedder. Install coordq[semantic] to route by meaning. To compare "
            'only spelling, pass embedder="lexical", or set COORDQ_ROUTING_EMBEDDER=lexical.',
            setting="COORDQ_ROUTING_EMBEDDER",
        )
    return SentenceEncoder.name


def available() -> tuple[str, ...]:
    """Returns the names of the installed embedders."""
    return NAMES if installed() else (LexicalEmbedder.name,)


def embedded(embedder: Embedder, texts: Sequence[str], dimensions: int | None = None) -> Matrix:
    """Embeds texts, and validates the vectors. Raises CoordqError (invalid-embedding)."""
    import numpy as np

    if isinstance(embedder, LexicalEmbedder):  # Lexical vectors need no validation.
        return embedder.embed(texts)
    vectors = embedder.embed(list(texts))
    vectors = list(vectors) if isinstance(vectors, Iterator) else vectors
    try:
        matrix = np.asarray(vectors, dtype=np.float32)
    except (TypeError, ValueError) as error:
        raise _invalid(embedder, f"did not return a matrix of numbers: {error}") from error
    if matrix.ndim != 2 or len(matrix) != len(texts):  # noqa: PLR2004 - rows and columns
        raise _invalid(embedder, f"returned the shape {matrix.shape} for {len(texts)} texts")
    width = matrix.shape[1]
    if not 0 < width <= DIMENSIONS_MAX:
        raise _invalid(
            embedder, f"returned vectors of {width} numbers; 1 to {DIMENSIONS_MAX} are allowed"
        )
    if dimensions is not None and width != dimensions:
        raise _invalid(embedder, f"returned vectors of {width} numbers after some of {dimensions}")
    if not np.isfinite(matrix).all():
        raise _invalid(embedder, "returned numbers that are not finite")
    return matrix


def _invalid(embedder: Embedder, problem: str) -> CoordqError:
    return CoordqError(
        f"The embedder {embedder.name} {problem}. It must return a vector for each text, all of "
        "the same length.",
        code="invalid-embedding",
        embedder=embedder.name,
    )
