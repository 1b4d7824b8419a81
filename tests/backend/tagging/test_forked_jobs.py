"""A job that may end abruptly sends its invalidations itself, but waits only once for a node that does not answer."""

from unittest import mock

import pytest

from django_keyspace.backend import KeyspaceCache
from django_keyspace.backend.methods import tagger
from django_keyspace.backend.outages.pending_deletes import InvalidatingEngine
from django_keyspace.exceptions import DeadlineExceeded


@pytest.mark.parametrize(("is_job", "asked_positions"), [(True, [0, 2]), (False, [0, 1, 2])])
def test_each_silent_node_is_asked_once(
    is_job: bool, asked_positions: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    locations = ["keyspace://127.0.0.1:7080/0", "keyspace://127.0.0.1:7080/1", "keyspace://127.0.0.1:7081/0"]
    caches = [KeyspaceCache(location, {}) for location in locations]
    invalidate = mock.Mock(side_effect=DeadlineExceeded("The node is silent."))
    postpone = mock.Mock()
    monkeypatch.setattr(tagger, "_invalidate", invalidate)
    monkeypatch.setattr(tagger, "may_end_abruptly", lambda: is_job)
    monkeypatch.setattr(InvalidatingEngine, "postpone", postpone)
    monkeypatch.setattr(InvalidatingEngine, "repeat_later", mock.Mock())
    with pytest.raises(DeadlineExceeded):
        tagger.Aliases(caches)(["prices"])
    assert [caches.index(call.args[0]) for call in invalidate.call_args_list] == asked_positions
    assert postpone.call_count == len(caches) - len(asked_positions)
