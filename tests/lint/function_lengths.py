"""Fails if a function in the given files is too long. Ruff can't count lines."""

import ast
import sys
from pathlib import Path

LINES_MAX = 80

problems = []
for path in sys.argv[1:]:
    for node in ast.walk(ast.parse(Path(path).read_bytes())):
        if not isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            continue
        lines = node.end_lineno - node.lineno + 1
        if lines > LINES_MAX:
            problems.append(f"{path}:{node.lineno}: {node.name} has {lines} lines")
if problems:
    sys.exit("\n".join([*problems, f"A function may have {LINES_MAX} lines."]))
