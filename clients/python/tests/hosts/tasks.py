"""A Celery application for test_hosts.py, which sends itself some tasks."""

import os

from celery import Celery, signals
from guest import hub, use_hub

app = Celery(broker="memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}
app.conf.worker_prefetch_multiplier = 0


@app.task
def task(name):
    hub.publish("room.results", use_hub(name))


@signals.worker_ready.connect
def send_tasks(**_):
    for name in os.environ["NAMES"].split():
        task.delay(name)
