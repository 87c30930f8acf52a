"""`Client` and `AsyncClient`, which speak the JSON reliable subprotocol.

One rule makes a crash harmless. The client works in *steps*: it takes the frames and
calls that have arrived, commits their effects to the store, and only then sends frames
and answers calls. So a crash can't undo what the gateway or the application was told.

To learn the protocol, read these modules beside
docs/reference/client-specification.md:

    session   opens and resumes a session, and hands each frame to outbox or groups
    outbox    publishes once and in order: ack ids, refusals and tombstones
    values    says which queued messages a newer one may replace
    groups    keeps the session in its groups: joins, leaves and refusals
    group     reads one of them once and in order: continuations and gaps
    place     says how far a group was read
    link      dials, renews the token, and dials again
    renewal   says who waits for a new token, and how soon one may be fetched

The other modules are about Python, threads and storage:

    api, reader   what the application calls
    caller        how it waits, with or without asyncio
    answer        what it waits for
    engine        the thread that runs the steps
    helpers       the threads that run `get_url` and log handlers for it
    inbox         the messages that wait for a reader
    store         the SQLite file, if there is one
    *_rows        where outbox and inbox keep messages: in that file, or in memory
    socket        one WebSocket, and when it counts as dead
    wire          client URLs, stored frames, and the errors in acks
"""
