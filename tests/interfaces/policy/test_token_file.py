"""The lines of a token file."""

from pathlib import Path

import pytest

from coordq.errors import InvalidSetting
from coordq.interfaces.policy.tokens import Caller, read_tokens

TOKEN = "0123456789abcdef"


def test_a_line_has_scopes_a_tenant_and_tasks(tmp_path: Path) -> None:
    """The scope approve does not include write."""
    (tmp_path / "tokens").write_text(f"ada approve {TOKEN} tasks=a,b.* tenant=acme\n")

    ada = Caller("ada", can_write=False, can_approve=True, tenant="acme", tasks=["a", "b.*"])
    assert read_tokens(tmp_path / "tokens") == {TOKEN: ada}


@pytest.mark.parametrize(
    "line",
    [
        "ada {} write",
        "ada write {} tennant=acme",
        "ada write {} tenant=",
        "ada write {} tenant=*",
        "ada write {} tasks=a tasks=b",
        "ada write tenant=a-name-as-long-as-a-token",
    ],
)
def test_a_wrong_line_is_refused_without_its_token(tmp_path: Path, line: str) -> None:
    """A restriction that was silently ignored would give the caller everything."""
    (tmp_path / "tokens").write_text(line.format(TOKEN))

    with pytest.raises(InvalidSetting, match="Line 1") as raised:
        read_tokens(tmp_path / "tokens")
    assert TOKEN not in str(raised.value)
