"""A Django application for test_hosts.py. It uses one global `Hub`, from import time on."""

import threading

import django
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.db import connections
from django.http import JsonResponse
from django.urls import path
from oncewire_client import Client, Hub, stream_texts

settings.configure(
    ALLOWED_HOSTS=["*"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    ROOT_URLCONF=__name__,
)
django.setup()

hub = Hub("chat")
hub.publish("room.imports", "imported")


def query(text):
    # If gevent's patches come after Django's import, all greenlets share its usual connection.
    connection = connections.create_connection("default")
    with connection.cursor() as cursor:
        cursor.execute("SELECT %s", [text])
        return cursor.fetchone()[0]


def use_hub(name, read=query):
    """Each call has its own response, so a socket that is shared would show."""
    group = f"room.{name}"
    is_new = [hub.publish(group, name, message_id=name) for _ in range(2)]
    hub.stream(group, (read(word) for word in [name, "!"]), stream_id="a")
    return [is_new, stream_texts(hub.history_after(group)), read(name)]


def view(request, name):
    return JsonResponse(use_hub(name), safe=False)


async def async_view(request, name):
    """Blocking a running event loop is impolite, but must work."""
    return JsonResponse(use_hub(name, read=str), safe=False)


def work(request):
    """Runs a worker beside the requests, for one job."""

    def handle(job):
        hub.publish("room.done", query(job.data))
        own_hub.close()

    own_hub = Hub("chat")
    threading.Thread(target=own_hub.work, args=["jobs", handle], daemon=True).start()
    return JsonResponse({})


def start_client(request):
    try:
        Client(lambda: None).close()
    except RuntimeError as error:
        return JsonResponse([str(error), query("still works")], safe=False)
    return JsonResponse(["started", query("still works")], safe=False)


urlpatterns = [
    path("client", start_client),
    path("work", work),
    path("plain/<name>", view),
    path("async/<name>", async_view),
]
wsgi = WSGIHandler()
asgi = ASGIHandler()
