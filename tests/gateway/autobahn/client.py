"""Runs Autobahn cases against a server. Needs CPython 2.7, and is started by run.py.

Arguments: the suite's installation directory, and a JSON object with `url`, `cases`, `exclude` and
`compressed_messages`. The middle two are lists of patterns such as `9.*`, and the last is the number of messages in
each case of sections 12 and 13. Prints one JSON object per finished case. The suite's own output goes to standard
error.
"""

from __future__ import print_function

import json
import os
import site
import sys

site.addsitedir(sys.argv[1])
results = os.fdopen(os.dup(1), "w", 1)
os.dup2(2, 1)

from autobahntestsuite import fuzzing  # noqa: E402
from autobahntestsuite.case import Case12_X_X, Case13_X_X  # noqa: E402
from twisted.internet import reactor  # noqa: E402

# The suite's timeouts are about a second, which is too short for a machine that may stall.
PATIENCE_FACTOR = 30
PATIENCE_SECONDS = 60
TIMEOUTS = ("openHandshakeTimeout", "closeHandshakeTimeout", "serverConnectionDropTimeout")

# Scales the pause between fragments, which shows whether the server fails early. It lengthens every run.
PAUSE_FACTOR = 3


class Factory(fuzzing.FuzzingClientFactory):
    """Reports each case at once, and writes no reports to the disk."""

    def __init__(self, url, cases, exclude):
        server = {"agent": "gateway", "url": url, "options": {name: PATIENCE_SECONDS for name in TIMEOUTS}}
        spec = {"servers": [server], "cases": cases, "exclude-cases": exclude, "exclude-agent-cases": {}}
        fuzzing.FuzzingClientFactory.__init__(self, spec)

    def logCase(self, case):
        names = ("id", "behavior", "behaviorClose", "remoteCloseCode", "result", "resultClose")
        print(json.dumps({name: case[name] for name in names}, encoding="latin-1"), file=results)

    def createReports(self):
        pass


def stretch(name, factor):
    wait = getattr(fuzzing.FuzzingProtocol, name).im_func

    def wait_longer(protocol, seconds, *rest):
        wait(protocol, seconds * factor, *rest)

    setattr(fuzzing.FuzzingProtocol, name, wait_longer)


stretch("killAfter", PATIENCE_FACTOR)
stretch("continueLater", PAUSE_FACTOR)
# Disables the wire log, which is only needed for reports.
fuzzing.FuzzingProtocol.createWirelog = property(lambda protocol: False, lambda protocol, value: None)

arguments = json.loads(sys.argv[2])
for compression_case in Case12_X_X + Case13_X_X:
    compression_case.COUNT = arguments["compressed_messages"]
    compression_case.WAITSECS *= PATIENCE_FACTOR

Factory(arguments["url"], arguments["cases"], arguments["exclude"])
reactor.run()
