"""House rules that no linter checks."""

import ast
import re
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = "django_keyspace"
FUNCTION_LINES_MAX = 70


@dataclass(frozen=True)
class Module:
    """One Python file: its path from the project's root, with slashes, and its text."""

    path: str
    text: str

    @property
    def tree(self) -> ast.Module:
        # Not cached: with the trees of all modules alive, the garbage collector takes longer than the parser.
        return ast.parse(self.text, self.path)


Rule = Callable[[Module], list[str]]


# --- Rules about one file ---------------------------------------------------------------------------------------------


def rule_function_length(module: Module) -> list[str]:
    """A function fits a screen."""
    found = []
    for node in ast.walk(module.tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                found.append(
                    f"{module.path}:{node.lineno}: {node.name} has {lines} lines, {FUNCTION_LINES_MAX} is the most"
                )
    return found


def _names_everything(kind: ast.expr | None) -> bool:
    """Whether an `except` of this kind, or a `suppress` of it, catches all errors."""
    if isinstance(kind, ast.Tuple):
        return any(_names_everything(element) for element in kind.elts)
    return kind is None or (isinstance(kind, ast.Name) and kind.id in {"Exception", "BaseException"})


def _does_nothing(body: list[ast.stmt]) -> bool:
    return all(
        isinstance(statement, ast.Pass | ast.Continue)
        or (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        for statement in body
    )


def rule_no_swallowed_errors(module: Module) -> list[str]:
    """No code hides all errors with `except Exception: pass` or `suppress(Exception)`."""
    found = []
    for node in ast.walk(module.tree):
        if isinstance(node, ast.ExceptHandler) and _names_everything(node.type) and _does_nothing(node.body):
            found.append(f"{module.path}:{node.lineno}: every error is caught and forgotten")
        elif isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] == "suppress":
            if any(_names_everything(argument) for argument in node.args):
                found.append(f"{module.path}:{node.lineno}: every error is suppressed")
    return found


# --- Rules about words ------------------------------------------------------------------------------------------------

LOCAL_PATH = re.compile(r"(?<![\w.:/-])/(?:work|root|home/\w+|Users/\w+|tmp/venv)(?=/)|\b[A-Z]:\\Users\\")


def rule_no_local_paths(module: Module) -> list[str]:
    """The project speaks of no machine that it was written on."""
    return [
        f"{module.path}:{number}: local path {match.group()}"
        for number, line in enumerate(module.text.splitlines(), 1)
        for match in LOCAL_PATH.finditer(line)
    ]


# --- The rules at work ------------------------------------------------------------------------------------------------

CODE_RULES: tuple[Rule, ...] = (
    rule_function_length,
    rule_no_swallowed_errors,
)


def read(path: Path) -> Module:
    return Module(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8"))


def package_modules() -> list[Module]:
    return [read(path) for path in sorted((ROOT / PACKAGE).rglob("*.py"))]


def documents() -> list[Module]:
    """Everything that people read: all Markdown and reStructuredText, and the sources of package and example."""
    found = [path for pattern in ("*.md", "*.rst") for path in [*ROOT.glob(pattern), *(ROOT / "docs").rglob(pattern)]]
    for folder in (PACKAGE, "example_project"):
        for pattern in ("*.py", "*.md", "*.html"):
            found.extend((ROOT / folder).rglob(pattern))
    return [read(path) for path in sorted(found)]


@pytest.mark.slow
@pytest.mark.parametrize("rule", CODE_RULES, ids=lambda rule: rule.__name__.removeprefix("rule_"))
def test_package_follows_the_rule(rule: Rule) -> None:
    modules = package_modules()
    assert len(modules) > 1
    findings = [finding for module in modules for finding in rule(module)]
    assert not findings, "\n".join(["", *findings])


def test_documents_name_no_local_paths() -> None:
    findings = [finding for document in documents() for finding in rule_no_local_paths(document)]
    assert not findings, "\n".join(["", *findings])


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["", ".store", ".operations", ".protocol.frames", ".exceptions", ".node", ".client.remote"]
)
def test_imports_work_without_django(name: str) -> None:
    """The modules that promise not to need Django import in a fresh process without loading it."""
    code = f"import sys, {PACKAGE}{name}; sys.exit('django' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr or f"{PACKAGE}{name} imports Django"
