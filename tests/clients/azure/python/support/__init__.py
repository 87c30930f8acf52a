"""Gateways, proxies, official clients and histories for the tests."""

import sys
from pathlib import Path

# Not in pytest.ini, because the tests' child processes import this package too.
sys.path.append(str(Path(__file__).resolve().parents[4] / "tools/python"))
