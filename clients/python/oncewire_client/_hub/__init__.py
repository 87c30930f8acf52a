"""`Hub` and `AsyncHub`, which use the REST API with the access key.

Each operation is written once, as a coroutine that awaits only its *transport*. `Hub`
has a transport that blocks, and so runs that coroutine without an event loop.

Requests:

    api             what the application calls
    operations      what both forms share: tokens, publishing, history, subscriptions
    latest          sends a group's values one at a time, and drops outdated ones
    publish_many    splits many messages into batches
    rest            signs a request, and retries it so that it takes effect once
    response        tells the gateway's refusals from other servers' responses

Connections:

    transport           what `rest` needs, and the time limits of an attempt
    blocking_transport  provides that with urllib3
    async_transport     provides that with aiohttp
    connection_limit    the queue of the calls that wait for a connection
    route               the endpoint, the proxy and the certificates

Streams:

    stream          writes an iterator's chunks as the parts of a stream
    stream_feeder   reads that iterator
    stream_buffer   the parts that the gateway has not stored yet

Workers:

    worker          pulls jobs, keeps their leases, and stops in an orderly way
    handlers        runs the application's handlers, in threads or in tasks
    job             what a handler gets
    lease           the state of one delivery
    completions     completes several jobs in one request
    process         stop signals, forks, and the exit of the process
"""
