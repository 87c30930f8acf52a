"""Which of the queued messages are *values*, which were published with `latest`."""

from .store import Store


class Values:
    def __init__(self, store: Store) -> None:
        self._store = store
        self.groups: dict[int, str] = {
            int(id_): group for id_, group in store.load("latest").items()
        }
        """The group of each value, by its id in the outbox."""
        self.newest = {group: id_ for id_, group in sorted(self.groups.items())}

    def add(self, id_: int, group: str) -> None:
        self.groups[id_] = group
        self.newest[group] = id_
        self._store.save("latest", str(id_), group)

    def discard(self, id_: int) -> None:
        if id_ not in self.groups:
            return
        group = self.groups.pop(id_)
        if self.newest.get(group) == id_:
            del self.newest[group]
        self._store.save("latest", str(id_), None)
