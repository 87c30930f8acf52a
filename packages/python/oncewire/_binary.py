"""Finds the program that was installed with this package."""

import functools
from importlib import metadata
from pathlib import Path


@functools.cache
def binary_path() -> Path:
    """Returns the path of the `oncewire` program, which need not be on the PATH. Raises
    FileNotFoundError if it is missing.
    """
    try:
        files = metadata.files("oncewire") or []
    except metadata.PackageNotFoundError:
        files = []
    recorded = [Path(file.locate()) for file in files if file.name == "oncewire"]
    # `pip install --target` moves the program after it has recorded its place.
    for path in [Path(__file__).parent.parent / "bin" / "oncewire", *recorded]:
        if path.is_file():
            return path.resolve()
    raise FileNotFoundError(
        "the oncewire program is missing: install the wheel, or give a test its path in ONCEWIRE_BINARY"
    )
