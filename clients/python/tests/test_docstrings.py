"""The docstrings of the public API, from which pdoc builds the API reference."""

import ast
import inspect
import itertools
import os
import re
import subprocess
import sys
import textwrap

import oncewire_client
from support import PACKAGE, REPOSITORY

EXAMPLE_COLUMNS_MAX = 80
EXPORTS = {name: getattr(oncewire_client, name) for name in oncewire_client.__all__}
CLASSES = [export for export in EXPORTS.values() if inspect.isclass(export)]
# The step `lint` fills this cache, which saves several seconds.
MYPY_CACHE = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target") / "mypy"

# An example is the body of one of these functions. So mypy rejects an `await` in the
# example of a blocking class, and a forgotten one in that of an async class.
BLOCKING_HEADER = """
import oncewire_client as api
def example(hub: api.Hub, job: api.Job, client: api.Client, reader: api.Reader) -> None:
"""
ASYNC_HEADER = """
import oncewire_client as api
async def example(
    hub: api.AsyncHub, job: api.AsyncJob, client: api.AsyncClient, reader: api.AsyncReader
) -> None:
"""


def attribute_name(statement):
    """Returns the name that a statement such as `name: int` or `self.name = 1` declares."""
    match statement:
        case ast.AnnAssign(target=ast.Name(id=name)):
            return name
        case ast.AnnAssign(target=target) | ast.Assign(targets=[target]):
            if isinstance(target, ast.Attribute):
                return target.attr
    return None


def own_members(kind):
    """Returns the docstring, or None, of each public member that the class itself declares."""
    [definition] = ast.parse(inspect.getsource(kind)).body
    statements = list(definition.body)
    for statement in definition.body:
        if isinstance(statement, ast.FunctionDef) and statement.name == "__init__":
            statements += statement.body

    members = {name: member.__doc__ for name, member in vars(kind).items()}
    # Python drops the docstrings of attributes, so only the source has them.
    for statement, following in itertools.pairwise([*statements, None]):
        if name := attribute_name(statement):
            match following:
                case ast.Expr(value=ast.Constant(value=str(text))):
                    members[name] = text
                case _:
                    members[name] = None
    return {name: text for name, text in members.items() if not name.startswith("_")}


def members_of_private_bases(kind):
    members = {}
    for base in reversed(kind.__mro__):
        if base.__module__.startswith("oncewire_client.") and base not in CLASSES:
            members |= own_members(base)
    return members


def public_docstrings():
    docstrings = {"oncewire_client": oncewire_client.__doc__}
    for name, export in EXPORTS.items():
        docstrings[name] = export.__doc__
    for kind in CLASSES:
        inherited = members_of_private_bases(kind)
        for name, text in own_members(kind).items():
            docstrings[f"{kind.__name__}.{name}"] = text or inherited.get(name)
        # A dataclass generates its constructor, and its fields describe the arguments.
        if "def __init__" in inspect.getsource(kind):
            docstrings[f"{kind.__name__}.__init__"] = kind.__init__.__doc__
    return docstrings


def examples_in(text):
    pattern = r"^```python\n(.*?)^```$"
    return re.findall(pattern, inspect.cleandoc(text or ""), re.MULTILINE | re.DOTALL)


DOCSTRINGS = public_docstrings()


def test_each_public_item_has_a_docstring():
    assert [name for name, text in DOCSTRINGS.items() if not text] == []


def test_each_class_and_method_has_an_example():
    names = list(EXPORTS)
    for kind in CLASSES:
        for name in own_members(kind):
            if inspect.isfunction(getattr(kind, name, None)):
                names.append(f"{kind.__name__}.{name}")
    assert [name for name in names if not examples_in(DOCSTRINGS[name])] == []


def test_each_class_declares_what_it_inherits_from_a_private_class():
    """pdoc would omit those members."""
    for kind in CLASSES:
        omitted = members_of_private_bases(kind).keys() - own_members(kind).keys()
        assert not omitted, kind.__name__


def test_no_blocking_method_unwraps_to_an_async_one():
    """pdoc would show it as an `async def`."""
    for kind in CLASSES:
        if kind.__name__.startswith("Async"):
            continue
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            assert not inspect.iscoroutinefunction(inspect.unwrap(method)), name


def test_the_examples_are_narrow_and_pass_mypy(tmp_path):
    texts = DOCSTRINGS | {"README": (PACKAGE / "README.md").read_text()}
    for name, text in texts.items():
        header = ASYNC_HEADER if name.startswith("Async") else BLOCKING_HEADER
        for number, example in enumerate(examples_in(text), 1):
            columns = max(len(line) for line in example.splitlines())
            assert columns <= EXAMPLE_COLUMNS_MAX, name
            file = tmp_path / f"{name.replace('.', '_')}_{number}.py"
            file.write_text(header + textwrap.indent(example, "    "))

    command = [sys.executable, "-m", "mypy", "--cache-dir", MYPY_CACHE, tmp_path]
    result = subprocess.run(
        command, cwd=PACKAGE, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
