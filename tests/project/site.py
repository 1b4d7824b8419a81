"""Builds a project as a new user would: with ``startproject`` and the code of the README."""

import os
import shutil
import subprocess
import sys
import tempfile
import weakref
from pathlib import Path

from tests.support.doc_pages import blocks, read

HERE = Path(__file__).parent
SEED = "from django.core.cache import caches; caches['default'].set('page', 1, None); caches['records'].set('order', 2)"


class Site:
    def __init__(self, root: Path, *, has_model: bool, settings: str = "") -> None:
        self.root, self.has_model = root, has_model
        root.mkdir(parents=True, exist_ok=True)
        # Not inside the site, whose path is long. "test --parallel" puts a socket in this folder,
        # and a socket's path is limited to about 100 bytes.
        self.temporary = Path(tempfile.mkdtemp(prefix="site-"))
        weakref.finalize(self, shutil.rmtree, self.temporary, ignore_errors=True)
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "DJANGO_SETTINGS"))
        }
        self.environment = inherited | {"TMPDIR": str(self.temporary), "PYTHONWARNINGS": "error"}
        self.python("-m", "django", "startproject", "mysite", ".")
        code = [block.text for block in blocks(read("README.md")) if block.language == "python"]
        caches = "\n".join(text for text in code if text.startswith("CACHES"))
        (models,) = (text for text in code if "(kv.Model)" in text)
        self.configure(f"INSTALLED_APPS += ['django_keyspace', 'shop']\n{caches}\n{settings}")
        self.write("pytest.ini", "[pytest]\nDJANGO_SETTINGS_MODULE = mysite.settings\npython_files = *test_*.py\n")
        shutil.copytree(HERE / "cache_only", root / "shop")
        self.write("shop/__init__.py", "")
        if has_model:
            shutil.copytree(HERE / "with_model", root / "shop", dirs_exist_ok=True)
            self.write("shop/models.py", models)

    def write(self, name: str, text: str) -> None:
        (self.root / name).write_text(text)

    def configure(self, text: str) -> None:
        with (self.root / "mysite/settings.py").open("a") as settings:
            settings.write(f"\n{text}\n")

    def python(self, *arguments: str) -> str:
        """Run Python in the project, and return what it printed. It must succeed."""
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=self.root, env=self.environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    def manage(self, *arguments: str) -> str:
        return self.python("manage.py", *arguments)

    def shell(self, code: str) -> str:
        models = "from shop.models import Player\n" * self.has_model
        return self.manage("shell", "-v0", "-c", models + code).strip()

    def pytest(self, *arguments: str) -> str:
        others = [f"-pno:{name}" for name in ("asyncio", "hypothesispytest", "pytest_cov", "cacheprovider")]
        return self.python("-m", "pytest", "-q", f"--basetemp={self.root}/pytest", *others, *arguments)

    def seed(self) -> None:
        """Store what the site must not lose."""
        self.shell(SEED + "; Player.objects.create(name='real')" * self.has_model)

    def files(self) -> dict[Path, bytes]:
        """Return the content of the site's stores."""
        return {
            path: path.read_bytes() for name in ("cache", "records") for path in (self.root / "var" / name).iterdir()
        }
