"""A node's process reuses the memory of large buffers."""

import os
import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators are left alone")

PROGRAM = """
import resource
from django_keyspace._platform.allocator import keep_freed_memory

def faults():
    buffers = [bytes([number]) * 300_000 for number in range(5)]
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt

keep_freed_memory()
counts = [faults() for _ in range(100)]
print(counts[-1] - counts[0])
"""


def page_faults(**settings: str) -> int:
    usual = {name: value for name, value in os.environ.items() if not name.startswith(("MALLOC_", "GLIBC_"))}
    return int(subprocess.check_output([sys.executable, "-c", PROGRAM], env=usual | settings))


def test_freed_buffers_are_reused_unless_configured_otherwise() -> None:
    assert page_faults() * 10 < page_faults(MALLOC_MMAP_THRESHOLD_="131072")
