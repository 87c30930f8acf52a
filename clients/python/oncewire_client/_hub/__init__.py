"""`Hub` and `AsyncHub`, which use the REST API with the access key.

Each operation is written once, as a coroutine that awaits only its *transport*. `Hub`
has a transport that blocks, and so runs that coroutine without an event loop.

Requests:

    api             what the application calls
    operations      what both forms share: tokens, publishing, history, subscriptions
    rest            signs a request, and retries it so that it takes effect once
    transport       waits for the network and for time, with or without asyncio
    deadline        limits the time for a whole response

Streams:

    stream          writes an iterator's chunks as the parts of a stream
    stream_feeder   reads that iterator
    stream_buffer   the parts that the gateway has not stored yet

Workers:

    worker          pulls jobs, keeps their leases, and stops in an orderly way
    handlers        runs the application's handlers, in threads or in tasks
    job             what a handler gets
    lease           the state of one delivery
    process         stop signals, forks, and the exit of the process
"""
