"""The fixtures that pytest finds once this package is installed."""

import os
from collections.abc import Iterator
from typing import Any

import pytest

from ._gateway import Gateway, start_gateway


@pytest.fixture
def oncewire_settings() -> dict[str, Any]:
    """The settings of `oncewire_gateway`, with the keys of the configuration file.
    Override or parametrize it.
    """
    return {}


@pytest.fixture
def oncewire_binary() -> str | os.PathLike[str] | None:
    """The path of the program that `oncewire_gateway` runs. None means ONCEWIRE_BINARY,
    or else the one in this package.
    """
    return None


@pytest.fixture
def oncewire_gateway(
    request: pytest.FixtureRequest,
    oncewire_settings: dict[str, Any],
    oncewire_binary: str | os.PathLike[str] | None,
) -> Iterator[Gateway]:
    """An Oncewire gateway for this test alone. If the test fails, the report shows the
    gateway's log.
    """
    with start_gateway(oncewire_settings, binary=oncewire_binary) as gateway:
        yield gateway
    request.node.add_report_section("teardown", "oncewire log", gateway.log)
