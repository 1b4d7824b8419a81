"""Compiles modules of the package by mypyc while a wheel is built: HATCH_BUILD_HOOKS_ENABLE=1 pip wheel .

pyproject.toml lists the modules. Everything is made in a temporary folder, because Python would import it instead of the source
if it lay in the checkout.
"""

from __future__ import annotations

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from mypyc.build import mypycify
from setuptools import Distribution

PACKAGE = "django_keyspace"


class CompiledModules(BuildHookInterface):
    """Adds the compiled modules to a wheel, beside their source."""

    _work: TemporaryDirectory[str] | None = None

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Compile, and tell the builder what to take along. An editable installation is there to run the source as it is."""
        if version == "editable":
            self.app.display_warning("An editable installation is not compiled.")
            return
        self._work = TemporaryDirectory()
        modules = [f"{PACKAGE}/{module}" for module in self.config["modules"]]
        libraries = compile_modules(self.root, modules, Path(self._work.name))
        build_data["force_include"] |= {str(path): name for name, path in libraries.items()}
        build_data["pure_python"] = False
        build_data["infer_tag"] = True

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove what the compiler left."""
        if self._work is not None:
            self._work.cleanup()


def compile_modules(root: str, modules: list[str], work: Path) -> dict[str, Path]:
    """Compile modules into one shared library.

    Arguments:
        root: the checkout.
        modules: their paths, seen from there.
        work: an empty folder.
    Returns:
        Each file that was made, by its path in the wheel.
    """
    os.chdir(root)  # mypy finds a module's name by its path from here
    options = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent", f"--cache-dir={work / 'types'}"]
    extensions = mypycify(
        [*options, *modules],
        target_dir=str(work / "source"),
        group_name=PACKAGE,
        debug_level="0",
        opt_level=os.environ.get("MYPYC_OPT_LEVEL", "3"),  # as mypyc's own command reads it
    )
    command = Distribution({"name": PACKAGE, "ext_modules": extensions}).get_command_obj("build_ext")
    command.build_lib, command.build_temp = str(work / "made"), str(work / "objects")
    command.ensure_finalized()
    command.run()
    made = work / "made"
    return {str(path.relative_to(made)): path for path in made.rglob("*") if path.is_file()}
