"""A process knows whether it is a child, also if it has imported the package only afterwards."""

import subprocess
import sys

import pytest

ASK = "from django_keyspace._platform.process_id import is_child_process; print(is_child_process(), flush=True)"
IN_A_FORK = f"import os\nif os.fork(): os.wait()\nelse: {ASK}"
IN_A_POOL = (
    f"import multiprocessing\nwith multiprocessing.get_context('spawn').Pool(1) as pool: pool.apply(exec, [{ASK!r}])"
)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells of a fork before the import")
@pytest.mark.parametrize(
    ("program", "expected"),
    [(ASK, "False"), (IN_A_FORK, "True"), (IN_A_POOL, "True")],
    ids=["main", "fork", "spawn"],
)
def test_a_child_is_recognized(program: str, expected: str) -> None:
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert output.strip() == expected
