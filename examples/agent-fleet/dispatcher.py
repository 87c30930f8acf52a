"""Assigns the tasks on its standard input, one JSON object per line.

It keeps no state. After a crash it starts from the top, and the hub drops the tasks
whose ids it has seen.
"""

import json
import sys

from failpoints import failpoint
from oncewire_client import Hub

hub = Hub("fleet")
assigned = repeated = 0
for line in sys.stdin:
    task = json.loads(line)
    failpoint("before-publish", task["id"])
    if hub.publish(
        f"agents.{task['agent']}.tasks.{task['kind']}", task, message_id=task["id"]
    ):
        assigned += 1
    else:
        repeated += 1
print(
    f"  dispatcher: {assigned} assigned"
    + (f", {repeated} dropped as duplicates" if repeated else "")
)
