"""Runs an Oncewire gateway for a test. With pytest, use the fixture `oncewire_gateway`."""

from ._binary import binary_path
from ._gateway import Gateway, GatewayError, start_gateway

__all__ = ["Gateway", "GatewayError", "binary_path", "start_gateway"]
