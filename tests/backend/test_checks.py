"""System checks for settings and folders. They must not open a store."""

import io
import sys
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from django.core.cache import caches
from django.core.cache.backends.base import default_key_func
from django.core.checks import ERROR, INFO, WARNING, Tags
from django.core.checks.registry import registry
from django.core.management import call_command
from django.core.management.base import SystemCheckError

from django_keyspace import checks
from django_keyspace.backend import KeyspaceCache
from django_keyspace.exceptions import ConfigurationError

BACKEND = "django_keyspace.backend.KeyspaceCache"


@pytest.fixture
def check(settings: Any, tmp_path: Path) -> Any:
    """Checks one alias with some settings; the ids of the messages."""

    def run(location: Any = None, *, entry: dict[str, Any] | None = None, **options: Any) -> list[str]:
        timeout = {} if options.get("evictable", True) else {"TIMEOUT": None}
        alias = {"BACKEND": BACKEND, "LOCATION": location or str(tmp_path / "store"), "OPTIONS": options, **timeout}
        settings.CACHES = {"default": {**alias, **(entry or {})}}
        return [message.id for message in checks.check_aliases()]

    return run


def test_valid_settings_pass_without_opening_the_store(check: Any, tmp_path: Path) -> None:
    assert check() == []
    assert check("keyspace://127.0.0.1:1/0") == []
    assert list(tmp_path.iterdir()) == []


def test_checks_run_with_djangos_own(settings: Any, tmp_path: Path) -> None:
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": str(tmp_path), "OPTIONS": {"durabilty": "commit"}}}
    assert checks.check_aliases in registry.registered_checks and Tags.caches in checks.check_aliases.tags
    (message,) = checks.check_aliases()
    assert message.id == "keyspace.E001" and "Did you mean 'durability'" in message.msg


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({"zzz": 1}, "keyspace.E001"),
        ({"reverse_key_function": "no.such"}, "keyspace.E001"),
        ({"signed": False}, "keyspace.W001"),
        ({"evictable": False, "durability": "interval"}, "keyspace.W003"),
    ],
)
def test_options(check: Any, options: dict[str, Any], wanted: str) -> None:
    assert check(**options) == [wanted]


@pytest.mark.parametrize("backend", ["KeyspaceCache", "DurableCache", "DjangoRedisCache"])
@pytest.mark.parametrize(
    ("location", "advice"),
    [
        ("keyspace://127.0.0.1:1/0,keyspace://127.0.0.1:2/0", "keyspace://HOST1:7080,HOST2:7080,HOST3:7080/0"),
        ("keyspace://127.0.0.1:1;keyspace://127.0.0.1:2", "keyspace://HOST1:7080,"),
        ("keyspaces://127.0.0.1:1/0, keyspaces://127.0.0.1:2/0", "keyspaces://HOST1:7080,"),
        (["keyspace://127.0.0.1:1/0,keyspace://127.0.0.1:2/0"], "several URLs"),
        ("keyspace://127.0.0.1:1,127.0.0.1:1/0", "an address appears twice"),
    ],
)
def test_an_invalid_cluster_is_reported(settings: Any, backend: str, location: Any, advice: str) -> None:
    settings.CACHES = {"default": {"BACKEND": f"django_keyspace.backend.{backend}", "LOCATION": location}}
    messages = registry.run_checks(tags=[Tags.caches], include_deployment_checks=True)
    (error,) = [message for message in messages if message.id == "keyspace.E001"]
    assert advice in error.msg


def test_a_node_on_another_machine_without_tls(check: Any) -> None:
    assert check("keyspace://127.0.0.1:1,cache.example.org:1/0") == ["keyspace.W006"]
    assert check("keyspaces://cache.example.org:1/0") == []
    assert check("keyspace://[::1]:1/0") == []


def test_harmless_variants_are_silent(check: Any) -> None:
    assert check(signed=False, serializer="json") == []
    assert check(evictable=False, durability="commit") == []
    assert check("keyspace://127.0.0.1:1,127.0.0.1:2/0", evictable=False) == []


def upper(key: str) -> str:
    return key.upper()


def test_key_function(check: Any) -> None:
    entry = {"KEY_FUNCTION": f"{__name__}.upper"}
    assert check(entry=entry) == ["keyspace.W002"]
    assert check(entry=entry, reverse_key_function=f"{__name__}.upper") == []
    assert default_key_func("k", "", 1) == ":1:k"


@pytest.mark.parametrize("engine", ["django.contrib.sessions.backends.cache", "django_keyspace.sessions"])
def test_sessions_with_on_error_miss(check: Any, settings: Any, engine: str) -> None:
    settings.SESSION_ENGINE = engine
    assert check(on_error="miss") == ["keyspace.W004"]
    assert check(on_error="raise") == []
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"
    assert check(on_error="miss") == []


def test_the_folder(check: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: Any) -> None:
    (tmp_path / "file").write_text("x")
    assert check(str(tmp_path / "file")) == ["keyspace.E002"]
    for name in ("MEDIA_ROOT", "STATIC_ROOT"):
        setattr(settings, name, str(tmp_path / "web"))
        assert check(str(tmp_path / "web" / "store")) == ["keyspace.W005"]
        setattr(settings, name, "")
    with monkeypatch.context() as patch:
        patch.setattr(checks.os, "access", lambda *args: False)
        assert check(str(tmp_path / "store")) == ["keyspace.E003"]
    monkeypatch.setattr(checks, "filesystem_of", lambda path: "nfs4")
    assert check() == ["keyspace.E004"]


def test_missing_folder_blocks_no_command(settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checks.os, "access", lambda *args: False)
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "store")}}
    (message,) = checks.check_aliases()
    assert (message.id, message.level) == ("keyspace.E003", WARNING)
    (tmp_path / "store").mkdir()
    (message,) = checks.check_aliases()
    assert (message.id, message.level) == ("keyspace.E003", ERROR)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("alias", "words"),
    [
        ({"OPTIONS": {"durabilty": "commit"}}, "Did you mean 'durability'"),
        ({"OPTIONS": {"max_bytes": "1 gig"}}, "is not a size"),
        ({"OPTIONS": {"timeout_ms": "50"}}, "write 50"),
        ({"OPTIONS": {"timeout_ms": timedelta(seconds=2)}}, "write 2000"),
        ({"OPTIONS": {"reverse_key_function": "no.such"}}, "No module named 'no'"),
        ({"LOCATION": "keyspace:127.0.0.1:7080"}, "Write 'keyspace://127.0.0.1:7080'"),
        ({"LOCATION": "redis://me:hidden@host/0\x1b[31m\n"}, r"redis://\*\*\*@host/0\\x1b"),
        ({"LOCATION": "x" * 10_000_000 + "\0"}, "null byte"),
    ],
)
def test_error_messages_are_one_line(settings: Any, tmp_path: Path, alias: dict[str, Any], words: str) -> None:
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "store"), **alias}}
    out = io.StringIO()
    with pytest.raises(SystemCheckError, match=words) as caught:
        call_command("check", stderr=out)
    (line,) = [line for line in str(caught.value).splitlines() if "E001" in line]
    assert line.startswith("?: (keyspace.E001) CACHES['default']: ") and len(line) < 3_000 and "hidden" not in line
    with pytest.raises((ConfigurationError, ImportError)):
        caches["default"].get("k")
    with pytest.raises((ConfigurationError, ImportError)):
        KeyspaceCache(settings.CACHES["default"]["LOCATION"], settings.CACHES["default"])


@pytest.mark.parametrize(
    ("timeout", "seconds"),
    [(timedelta(hours=1), 3600), (0.5, 0.5), ("600", 600), (None, None), (60, 60), (timedelta(milliseconds=1), 0.001)],
)
def test_timeouts_of_an_alias(check: Any, tmp_path: Path, timeout: Any, seconds: Any) -> None:
    assert check(entry={"TIMEOUT": timeout}) == []
    assert KeyspaceCache(str(tmp_path / "store"), {"TIMEOUT": timeout}).default_timeout == seconds


@pytest.mark.parametrize(
    ("timeout", "words"),
    [("1h", "write 3600"), ("None", "write None without quotes"), ("90 min", "write 5400"), ("soon", "not 'soon'"),
     (float("nan"), "not nan"), (True, "not True"), ("0.5", "write 0.5")],
)  # fmt: skip
def test_invalid_timeouts_get_a_warning(settings: Any, tmp_path: Path, timeout: Any, words: str) -> None:
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "store"), "TIMEOUT": timeout}}
    (message,) = checks.check_aliases()
    assert (message.id, message.level) == ("keyspace.E006", WARNING) and words in message.msg
    assert caches["default"].default_timeout == 300  # as with Django's own backends


def test_settings_that_would_be_misread(
    check: Any, settings: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.chdir(tmp_path)
    assert check("cache") == ["keyspace.W008"]
    assert check("localhost") == ["keyspace.W008"]
    assert check("~/cache") == check("localhost:7080") == []
    settings.CACHES["default"] = {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "x"), "OPTIONS": {"evictable": False}}
    assert [message.id for message in checks.check_aliases()] == ["keyspace.W009"]


@pytest.mark.parametrize("name", ["durability", "DATABASE", "TIMEOUTS", "Location", "OPTION"])
def test_ineffective_keys_outside_options_get_a_warning(check: Any, name: str) -> None:
    assert check(entry={name: None}) == ["keyspace.W010"]


def test_misspelled_keyspace_setting(check: Any, settings: Any) -> None:
    settings.KEYSPACE = {"SCRIPTS": [], "NODE": {}}
    assert check() == []
    settings.KEYSPACE = {"SCRIPT": "x"}
    assert check() == ["keyspace.W010"]
    settings.KEYSPACE = ["x"]
    assert check() == ["keyspace.E007"] and checks.check_aliases()[0].level == WARNING
    settings.KEYSPACE = {}
    settings.KEYSPACE_SCRIPTS = "x"
    assert check() == ["keyspace.W010"]


def test_a_disk_that_is_smaller_than_the_store(check: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("django_keyspace.store.files.disk_space.room_for_store", lambda folder: 50_000_000)
    assert check() == ["keyspace.W011"]
    assert check(max_bytes=50_000_000) == []


def test_one_folder_with_different_options(settings: Any, tmp_path: Path) -> None:
    (tmp_path / "store").mkdir()
    (tmp_path / "link").symlink_to(tmp_path / "store")
    one = {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "store"), "OPTIONS": {}}
    two = {"BACKEND": BACKEND, "LOCATION": str(tmp_path / "link"), "OPTIONS": {"max_bytes": 2**24}}
    settings.CACHES = {"default": one, "two": two}
    assert [message.id for message in checks.check_aliases()] == ["keyspace.E005"]
    settings.CACHES = {"default": one, "two": {**two, "OPTIONS": {"database": 1}}}
    assert checks.check_aliases() == []


@pytest.mark.parametrize(
    ("consistency", "place", "ids"),
    [("session", "here", []), ("dirty", "auto", []), ("session", "missing", ["keyspace.W007"]),
     ("safe", "here", ["keyspace.I001"]), ("safe", "missing", ["keyspace.I001", "keyspace.W007"])],
)  # fmt: skip
def test_replicas(settings: Any, tmp_path: Path, consistency: str, place: str, ids: list[str]) -> None:
    (tmp_path / "here").mkdir()
    replica = place if place == "auto" else str(tmp_path / place)
    options = {"consistency": consistency, "replica": replica}
    location = "keyspace://127.0.0.1:7080,127.0.0.1:7081/0"
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": location, "OPTIONS": options}}
    assert [message.id for message in checks.check_aliases()] == ids
    # A single address may be a standalone node, whose replica serves all reads.
    settings.CACHES["default"]["LOCATION"] = "keyspace://127.0.0.1:7080/0"
    assert [message.id for message in checks.check_aliases()] == [name for name in ids if name != "keyspace.I001"]


def test_default_replica_gets_no_warning(settings: Any, tmp_path: Path) -> None:
    location = f"keyspace+unix://{tmp_path}/missing/node.sock"
    settings.CACHES = {"default": {"BACKEND": BACKEND, "LOCATION": location}}
    assert checks.check_aliases() == []


def test_other_backends_are_left_alone(settings: Any) -> None:
    settings.CACHES = {
        "default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
        "broken": {"BACKEND": "no.such.Backend"},
        "empty": {},
    }
    assert checks.check_aliases() == []


MOUNTS = """\
/dev/sda1 / ext4 rw 0 0
server:/export /mnt/share nfs4 rw 0 0
/dev/sdb1 /mnt/share/local\\040disk xfs rw 0 0
short line
tmpfs /mnt/sharelike tmpfs rw 0 0
"""


@pytest.mark.parametrize(
    ("path", "wanted"),
    [("/", "ext4"), ("/etc", "ext4"), ("/mnt/share", "nfs4"), ("/mnt/share/x/y", "nfs4"),
     ("/mnt/share/local disk/z", "xfs"), ("/mnt/sharelike/x", "tmpfs")],
)  # fmt: skip
def test_filesystem_is_found_by_the_longest_mount_point(path: str, wanted: str) -> None:
    assert checks.filesystem_of(Path(path), MOUNTS) == wanted


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_the_systems_own_mount_table(monkeypatch: pytest.MonkeyPatch) -> None:
    assert checks.filesystem_of(Path("/proc")) == "proc"

    def missing(self: Path) -> str:
        raise FileNotFoundError

    monkeypatch.setattr(Path, "read_text", missing)
    assert checks.filesystem_of(Path("/")) == ""


@pytest.mark.parametrize(
    ("system", "wanted"), [("Linux", []), ("macOS", ["keyspace.W024"]), ("Windows", ["keyspace.W024"])]
)
def test_deploying_on_another_system_than_linux_is_a_warning(
    check: Any, settings: Any, monkeypatch: pytest.MonkeyPatch, system: str, wanted: list[str]
) -> None:
    monkeypatch.setattr("django_keyspace._platform.SYSTEM", system)
    assert check("keyspace://127.0.0.1:1/0") == []
    messages = checks.check_deployment()
    assert [message.id for message in messages] == wanted and all(system in message.msg for message in messages)
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"}}
    assert checks.check_deployment() == []


def left_behind() -> list[Any]:
    return [message for message in checks.check_deployment() if message.id == "keyspace.I003"]


@pytest.mark.parametrize("as_setting", [Path, str])
def test_deploying_points_out_a_durable_folder_in_the_code(
    check: Any, settings: Any, tmp_path: Path, as_setting: Any
) -> None:
    settings.BASE_DIR = as_setting(tmp_path / "site")
    folder = tmp_path / "site" / "var" / "sessions"
    assert check(folder, evictable=False, durability="commit") == []
    (message,) = left_behind()
    assert message.level == INFO and "CACHES['default']" in message.msg and str(folder) in message.msg
    del settings.BASE_DIR
    assert left_behind() == []


def test_a_cache_a_node_and_a_folder_beside_the_code_are_not_pointed_out(
    check: Any, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, only_models: Any
) -> None:
    only_models("none")  # the models of other tests would make the cache hold durable data
    settings.BASE_DIR = tmp_path / "site"
    settings.BASE_DIR.mkdir()
    monkeypatch.chdir(settings.BASE_DIR)  # an address must not pass for a relative path
    check(tmp_path / "site" / "cache")
    assert left_behind() == []
    check(tmp_path / "site-data", evictable=False)
    assert left_behind() == []
    check("keyspace://127.0.0.1:1/0", evictable=False, timeout_ms=50)
    assert left_behind() == []


def test_links_decide_whether_a_folder_is_in_the_code(check: Any, settings: Any, tmp_path: Path) -> None:
    release = tmp_path / "release-1"
    release.mkdir()
    settings.BASE_DIR = tmp_path / "current"
    settings.BASE_DIR.symlink_to(release)
    check(release / "var" / "sessions", evictable=False)
    assert len(left_behind()) == 1
    (tmp_path / "shared").mkdir()
    (release / "var").symlink_to(tmp_path / "shared")
    assert left_behind() == []


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no mount table")
@pytest.mark.parametrize(
    ("point", "is_left_behind"),
    [("site/var", False), ("site/var/sessions", False), ("site/media", True), ("site", True)],
)
def test_a_folder_on_its_own_volume_survives_a_deploy(
    check: Any, settings: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, point: str, is_left_behind: bool
) -> None:
    mounts = f"/dev/sda1 / ext4 rw 0 0\n/dev/sda1 {tmp_path.resolve() / point} ext4 rw 0 0\n"
    monkeypatch.setattr("django_keyspace._platform.mount_table", lambda: mounts)
    settings.BASE_DIR = tmp_path / "site"
    check(tmp_path / "site" / "var" / "sessions", evictable=False)
    assert bool(left_behind()) == is_left_behind
