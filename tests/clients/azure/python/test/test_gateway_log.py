"""The harness itself: the check of a gateway's log, on which all other tests rely, and the timeout of its waits."""

import pytest
from gateway_log import GatewayLog
from hang_timeout import VARIABLE, hang_timeout_seconds
from support.gateway import Gateway

ERROR = "2027-01-02T03:04:05.678901Z ERROR oncewire: broken"
COLOURED = "\x1b[2m2027-01-02T03:04:05.678901Z\x1b[0m \x1b[31mERROR\x1b[0m broken"
JSON = '{"level":"ERROR","fields":{"message":"broken"}}'
PANIC = "thread 'broken' panicked at src/lib.rs:1:1:"

# It prints $LINE, and then far more lines than a report shows.
FAKE_GATEWAY = """#!/bin/sh
trap 'exit 0' TERM
printf '%s\\n' "$LINE"
seq 5000
echo 'connection string: Endpoint=http://127.0.0.1;AccessKey=key'
while :; do sleep 0.05; done
"""


@pytest.mark.parametrize("line", [ERROR, COLOURED, JSON, PANIC])
@pytest.mark.parametrize("end", [Gateway.stop, Gateway.kill])
def test_an_early_fault_fails_the_test(line, end, tmp_path, monkeypatch):
    program = tmp_path / "oncewire"
    program.write_text(FAKE_GATEWAY)
    program.chmod(0o755)
    monkeypatch.setenv("ONCEWIRE_BIN_DIR", str(tmp_path))
    gateway = Gateway(tmp_path, environment={"LINE": line})
    gateway.log.allow_error("something else")
    end(gateway)
    with pytest.raises(AssertionError, match="broken"):
        gateway.close()


def test_an_error_can_be_declared_but_not_a_panic():
    log = GatewayLog()
    log.allow_error("broken")
    log.add(ERROR)
    log.check()
    log.add(PANIC)
    with pytest.raises(AssertionError, match="panicked at"):
        log.check()


def test_the_variable_replaces_the_timeout(monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    assert hang_timeout_seconds(180) == 180
    monkeypatch.setenv(VARIABLE, "7")
    assert hang_timeout_seconds(180) == 7
    for text in ["", "0", "-1", "1.5", "5s"]:
        monkeypatch.setenv(VARIABLE, text)
        with pytest.raises(ValueError, match="must be a positive integer"):
            hang_timeout_seconds(180)
