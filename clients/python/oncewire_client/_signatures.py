"""The types of `publish`, which returns None only with `latest`. `blocking` can't carry
overloads over, so the blocking classes declare theirs with these protocols.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Literal, Protocol, TypedDict, Unpack, overload


class ClientOptions(TypedDict, total=False):
    message_id: str | None
    metadata: Mapping[str, str] | None


class HubOptions(ClientOptions, total=False):
    ttl_seconds: int | None
    excluded: Iterable[str]


class ClientPublish(Protocol):
    @overload
    def __call__(
        self,
        group: str,
        data: Any,
        *,
        latest: Literal[False] = False,
        **options: Unpack[ClientOptions],
    ) -> bool: ...

    @overload
    def __call__(
        self, group: str, data: Any, *, latest: bool, **options: Unpack[ClientOptions]
    ) -> bool | None: ...


class HubPublish(Protocol):
    @overload
    def __call__(
        self,
        group: str,
        data: Any,
        *,
        latest: Literal[False] = False,
        **options: Unpack[HubOptions],
    ) -> bool: ...

    @overload
    def __call__(
        self, group: str, data: Any, *, latest: bool, **options: Unpack[HubOptions]
    ) -> bool | None: ...
