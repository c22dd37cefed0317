"""The memory works on every engine."""

import pytest

import coordq

pytestmark = pytest.mark.integration


def test_an_entry_is_added_found_superseded_and_forgotten(engine_url: str, namespace: str) -> None:
    """Each script that a client uses is run."""
    with coordq.connect(engine_url, namespace=namespace) as client:
        memory = client.memory.using(embedder="lexical")
        old = memory.add("deploys fail", tags=["größe"])
        assert [(one.id, one.tags) for one in memory.search("deploy")] == [(old.id, ("größe",))]
        new = memory.supersede(old.id, "deploys work", ttl=600)

        assert [one.id for one in memory.search("deploy")] == [new.id]
        lines = list(memory.export())
        assert (memory.forget_scope("global"), memory.import_(lines)["imported"]) == (2, 2)
        assert [one.id for one in memory.list().entries] == [new.id]
        assert memory.forget(old.id)
        assert memory.namespaces() == {"default": 1}
