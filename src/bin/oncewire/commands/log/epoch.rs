//! What the commands tell an operator about a new epoch.

/// What every restore and every repair costs a hub.
pub(super) const NEW_EPOCH: &str = "The next start begins a new epoch: sessions end, with their undelivered messages. \
                                    Producers are fenced, and get 409 until they call :fence again. Positions of the \
                                    old epoch, as in history requests, get 410";

/// What a hub also lacks if it starts from a copy.
pub(super) const SINCE_THE_COPY: &str = "All that happened after the copy was made is lost, revocations too, and jobs \
                                         that were completed since then are delivered again";

/// A copy can't know all sessions that have ended with its original, so their events can't be sent.
pub(super) const CLEAR_CONNECTIONS: &str = "Event handlers may get no `disconnected` or `left` for the sessions that end, \
                                            so clear your application's own list of connections before that start";
