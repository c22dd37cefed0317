"""Secret fields are not shown."""

from __future__ import annotations

from coordq.base.masking import MASK, mask_fields


def test_secrets_are_masked_inside_lists_and_flags_are_not() -> None:
    """`reset_password=True` reveals nothing, and an operator needs to see it."""
    args = {"users": [{"password": "s3cr3t", "reset_password": True}]}

    assert mask_fields(args) == {"users": [{"password": MASK, "reset_password": True}]}
