//! Coverage counters for faults and rare code paths. A zero count means that the run did not test that path.

use std::fmt;

macro_rules! paths {
    ($($variant:ident = $text:literal,)+) => {
        /// A fault or code path that the default test run must reach.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(missing_docs, reason = "each variant is described by its text")]
        pub enum Path { $($variant),+ }

        impl Path {
            /// All paths.
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            /// Returns the description for reports and traces.
            pub fn text(self) -> &'static str {
                match self { $(Self::$variant => $text),+ }
            }
        }
    };
}

paths! {
    // Faults of the network.
    SocketCut = "socket cut",
    GatewayHalfOpen = "half-open socket: the gateway does not know",
    ClientHalfOpen = "half-open socket: the client does not know",
    StallUp = "stall towards the gateway",
    StallDown = "stall towards the client",
    SecondUpgrade = "second upgrade for the same session",
    ResponseLost = "HTTP response lost",
    PartialWrite = "partial write",
    PartialWriteRewound = "partial write, remainder rewound",
    WriteAbandoned = "write abandoned",
    // Faults of the gateway's process and its store.
    Crash = "crash",
    CrashLostRecords = "crash that lost records",
    CrashKeptUnsynced = "crash that kept records without a sync",
    CrashWithBatches = "crash with requests in flight",
    HistoryLost = "history lost, new log epoch",
    ShutDown = "shut-down with close 1001",
    StoreOutage = "store outage",
    ClockForward = "wall clock jumped forward",
    ClockBackward = "wall clock jumped backward",
    BootBehindLog = "boot with the wall clock behind the log",
    BootAhead = "boot with the wall clock far ahead of the log",
    AppendRefused = "definite append failure",
    AppendInDoubtNothing = "indefinite append: nothing stored",
    AppendInDoubtPrefix = "indefinite append: a prefix stored",
    AppendInDoubtAll = "indefinite append: all stored",
    AppendLate = "indefinite append stored late",
    AppendLateAfterOthers = "late append stored after later records of its boot",
    RetryRefused = "definite failure of an append that was in doubt",
    BootInDoubt = "boot record in doubt",
    ReadAgain = "records read again",
    RecordsWaited = "hub yielded with records pending",
    DuplicateRecordIgnored = "duplicate record ignored",
    // Ack floors.
    AckFloorRecorded = "ack floor recorded",
    AckFloorInRequest = "ack floor in the record of a request",
    AckFloorsFailed = "append of ack floors failed",
    RestoredOverLimit = "outbox above its limit after a restart",
    // Checkpoints.
    CheckpointFailed = "checkpoint write failed",
    CrashWithCheckpoint = "crash with checkpoints being written",
    MessageCopied = "message copied into a checkpoint",
    CopyDeleted = "copy of a message deleted",
    LogTrimmed = "log trimmed",
    Erased = "erasure completed",
    PrunedMessageErased = "pruned message of history erased",
    Restored = "hub restored from a checkpoint",
    RestoredWithinRound = "chunk restored from an unfinished round",
    RestoredMemoryCompared = "memory compared with that of a restored hub",
    JoinedCopyRestored = "joined parts restored from their copy",
    CopyRestored = "message restored from its copy",
    // Sessions.
    Opened = "session opened",
    OpenUnavailable = "open answered 503",
    Resumed = "session resumed",
    Takeover = "takeover of an attached session",
    TakeoverWithRequests = "takeover with requests of the old socket in flight",
    StaleRequests = "requests from a replaced socket",
    StaleClose = "close of a replaced socket",
    ResumeRefused = "resume refused: 1008",
    ResumeBadProof = "resume with an invalid token",
    ResumeOldEpoch = "resume with a token of another log epoch",
    ResumeUnavailable = "resume answered 503 by a live hub",
    ResumeNotLive = "resume answered 503 by a starting hub",
    Redelivery = "redelivery",
    RequestResent = "request sent again",
    Success = "ack: success",
    Duplicate = "ack: duplicate",
    Mismatch = "ack: payload mismatch",
    AlreadyUsed = "ack: already used",
    Forbidden = "ack: forbidden",
    NotStored = "ack: could not be stored",
    TooManyGroups = "ack: too many groups",
    DuplicateInRead = "ack id duplicated within one read",
    SequenceJump = "jump of the sequence id",
    QuickAck = "quick sequence ack",
    TtlChecked = "message with a time-to-live delivered",
    TtlSkip = "message skipped after its time-to-live",
    ValueReplaced = "latest: value replaced",
    ValueReplacedInCluster = "latest: value replaced in a cluster",
    ValueReplacedByApplication = "latest: value of the application replaced",
    ValueReplacedAfterHandover = "latest: value replaced after its receiver's restart or move",
    ValueKeptByExcluded = "latest: member left out of a new value",
    ValueSkipped = "latest: replaced value skipped",
    ValueRewound = "latest: value rewound",
    ValuePublishedAsOrdinary = "latest: published as an ordinary message in a cluster",
    NoEcho = "publish with noEcho",
    WithoutAckId = "request without an ack id",
    ReadingStopped = "reading stopped at a limit",
    EndedByClient = "session ended: client closed",
    EndedByViolation = "session ended: protocol violation",
    EndedByOverflow = "session ended: outbox full",
    EndedByExpiry = "session ended: expired",
    EndedByEviction = "session ended: memory",
    EndNotAppended = "append of a session's end failed",
    DroppedAsSlow = "closed with 1008: outbox full",
    RuleGranted = "permission granted",
    RuleRevoked = "permission revoked",
    Filtered = "application message sent with a filter",
    RequestDeduplicated = "application request retried, not executed again",
    RefusalDeduplicated = "application request retried, refused again",
    RequestForgotten = "application request refused: outside the dedup window",
    ClosedByApplication = "session closed by the application",
    AddedByApplication = "sessions added to a group by the application",
    RemovedByApplication = "sessions removed from a group by the application",
    // Event handlers.
    EventSent = "event sent",
    EventCalled = "event handler called",
    EventCalledAgain = "event handler called again with an event",
    HandledWithNothing = "event handled: no reply or state",
    HandledWithReply = "event handled: reply",
    HandledWithState = "event handled: state",
    HandledWithBoth = "event handled: reply and state",
    EventFailed = "event handler failed",
    HandlerBusy = "event handler busy",
    NoHandler = "no event handler",
    EventNotHandled = "ack: event not handled",
    ResponseAfterSessionEnd = "handler response after the session ended",
    CallLost = "crash with handler calls in flight",
    ClosedOnEventFailure = "closed with 1011: an event was not handled",
    ConnectedNotified = "connected event sent",
    DisconnectedNotified = "disconnected event sent",
    DisconnectedNotifiedAgain = "disconnected event sent again",
    EndUnconfirmed = "crash with unconfirmed disconnected events",
    // Raw clients.
    RawEvent = "raw frame sent as an event",
    RawEventFailed = "raw client closed with 1011: an event was not handled",
    RawPublish = "raw frame published",
    RawForbidden = "raw client closed with 1008: publish forbidden",
    RawNotStored = "raw client closed with 1011: a frame could not be stored",
    // The malicious client.
    FutureAck = "ack of a future sequence id",
    OldAck = "ack of an old sequence id",
    PingFlood = "flood of pings",
    Garbage = "garbage, closed with 1007",
    WrongFrame = "binary frame, closed with 1003",
    StaleWrite = "writing to a socket after its session was taken over",
    // Clusters.
    NodeFrozen = "gateway frozen",
    NodeReadsBlocked = "gateway's log reads blocked",
    NodeAppendsBlocked = "gateway's appends blocked",
    Election = "log election: all appends blocked",
    NodeStarted = "gateway joined",
    StartTooLate = "start ignored: another boot had taken its name",
    NodeStopped = "gateway announced its shutdown",
    NodeDeclaredGone = "gateway declared gone",
    OwnEndRead = "gateway read that it is gone",
    GoneBootIgnored = "record of a gone boot ignored",
    LandedAfterDeath = "append in flight when its gateway died",
    LeaderChanged = "leader changed",
    LeaderResigned = "leader resigned",
    ResignedLeaderIgnored = "record of a leader ignored: it has resigned",
    EarlierTermIgnored = "record of a leader ignored: it has resigned, and leads again",
    ResignedLeaderWrote = "checkpoints written by a leader that has resigned",
    HandedOff = "session handed off to another gateway",
    HandoffAwaited = "session waited for its handoff",
    ResumedWhileLagging = "session resumed at a gateway that lags",
    OrphanResumed = "orphan resumed",
    OrphanExpired = "orphan expired",
    EndOvertaken = "end ignored: the client resumed first",
    NotifierGone = "disconnected event sent by the leader: its notifier is gone",
    CallDropped = "handler call dropped: its session has moved",
    ConcurrentDuplicateRequest = "application request at two gateways at once",
    FormerLeaderWrote = "checkpoints written by a leader that is gone",
    BehindTrim = "gateway ended: the log was trimmed before it had read it",
    FoldsCompared = "folds compared",
    // The rules.
    RulesChanged = "rules changed",
    RulesOvertaken = "rules ignored: others were configured first",
    // The retry guard.
    RetrySuppressed = "retry under a new ack id suppressed",
    RequestsConfirmed = "requests confirmed by a pong",
    FingerprintsExpired = "fingerprints expired",
    RetryUnguarded = "retry executed again: the guard was off",
    RetryTooLate = "retry executed again: the guard period was over",
    // Message ids.
    PublisherRestarted = "publisher restarted",
    MessageIdDuplicate = "message id: duplicate",
    MessageIdConflict = "message id: other content",
    MessageIdRace = "record ignored: its message id landed first",
    MessageIdOfOtherOwner = "message id: new, although another owner has it",
    MessageIdSpared = "oldest message id spared: a larger holder pays",
    MessageLeftOut = "message with a known id left out of a transaction",
    TransactionIdRace = "transaction ignored: an id landed first with other content",
    // Invocations.
    InvocationAnswered = "invocation answered",
    InvocationReplayed = "invocation's response replayed",
    InvocationNotKept = "invocation's response not kept",
    InvocationMismatch = "invocation id reused for another payload",
    InvocationFailed = "invocation failed",
    InvocationCancelled = "duplicate of an invocation cancelled",
    InvocationCalledAgain = "handler called again with an invocation",
    // Transactions and producers.
    JobCommitted = "worker's transaction committed",
    JobCommittedBefore = "worker's transaction was committed before its crash",
    ApplicationTransaction = "transaction of the application",
    FencedRecordIgnored = "record of a fenced producer ignored",
    ZombieRefused = "ack: stale producer",
    ZombieCommandRefused = "command of a fenced producer refused",
    // History and log retention.
    RewindComplete = "rewind: complete",
    RewindIncomplete = "rewind: incomplete",
    RewindCompacted = "rewind: compacted",
    RewindAheadOfLog = "join ignored: its position is ahead of the log",
    RewindAtOpen = "rewind of a new session",
    RewindByApplication = "rewind by the application",
    RewindOfMember = "rewind of a session that was a member already",
    RewindWithinRecord = "rewind from a message within a record",
    PartsJoined = "parts of a stream joined in a rewind",
    HistoryHole = "part of a stream not kept, although older messages are",
    HistorySpared = "oldest message of the history spared: a larger holder or group pays",
    HistoryDeleted = "history of a group deleted",
    HistoryCut = "history cut for lack of memory",
    HistoryCutInCluster = "history cut for lack of memory, in a cluster",
    EmptyBufferForgotten = "history cut so far that an empty buffer is forgotten",
    HubEmptied = "hub emptied",
    HistoryRestored = "history restored from a checkpoint",
    LogStartRaised = "log start raised",
    PageRead = "page of history read",
    PageRefused = "page of history refused",
    PageScanned = "retained log scanned for a page",
    PageOvertaken = "scan overtaken by a trim",
    // Streams.
    StreamCompleted = "stream completed",
    StreamFailed = "stream closed: could not be stored",
    StreamTimedOut = "stream ended: idle",
    StreamCancelled = "stream ended: its session is gone",
    StreamStepIgnored = "record of a stream ignored: out of step",
    StreamStopped = "stream cancelled by the application",
    ApplicationStreamTimedOut = "stream of the application ended: idle",
    AppendRepeated = "append to a stream: stored already",
    AppendGap = "append to a stream refused: gap",
    AppendConflict = "append to a stream refused: other content",
    AppendAfterEnd = "append to a stream refused: ended",
    AppendStale = "append to a stream refused: no lease",
    JobAnswered = "job completed by its stream",
    JobStopped = "job completed by the cancellation of its stream",
    StreamStoppedAtStart = "stream cancelled as it opened",
    StreamLostLease = "stream ended: its lease is gone",
    // Presence.
    PresenceSuspended = "presence suspended",
    PresenceResumed = "presence resumed",
    PresenceUpdated = "member's metadata updated",
    PresenceAway = "member away",
    PresenceBack = "member back",
    PresenceListCompared = "watcher's list equal to the membership",
    PresenceEventSent = "presence event sent",
    PresenceEventRepeated = "presence event sent again",
    // Access tokens.
    TokensRevoked = "tokens revoked",
    ToldGroups = "extended session told its groups after a resume",
    ClosedForToken = "closed with 4001",
    OpenTokenRefused = "open refused: revoked token",
    ResumeTokenRefused = "resume refused: revoked token",
    EndedByRevocation = "session ended: its resume after a revocation can't renew it",
    RevokedOpenIgnored = "open ignored: a revocation landed first",
    RevokedRenewalIgnored = "renewal ignored: a revocation landed first",
    RevokedRequestIgnored = "request ignored: a revocation landed first",
    JoinOvertaken = "join ignored: a renewal took its role first",
    RenewedEarly = "session renewed while its token was valid",
    RenewedAfterRevocation = "session renewed after a revocation",
    RenewedWithSameToken = "session renewed by its unchanged token",
    StateShownAfterRevocation = "connection state shown to a handler after a revocation",
    GroupLost = "group left in a renewal",
    FlaggedRenewed = "flagged session renewed without a loss",
    FlaggedRefused = "renewal without effect: a flagged session would lose a right",
    WorkerRevoked = "worker removed by a revocation",
    WorkerRoleLost = "role for jobs lost in a renewal",
    MessageWithheld = "message published after a revocation skipped",
    // Subscriptions.
    SubscriptionCreated = "subscription created",
    SubscriptionCreatedInPast = "subscription created with older messages",
    SubscriptionChanged = "subscription changed",
    SubscriptionUpdated = "subscription changed, on condition of its old settings",
    RetentionLowered = "retention of a subscription lowered",
    SubscriptionDeleted = "subscription deleted",
    SubscriptionRefused = "change of a subscription refused",
    LeaderRecordOvertaken = "leader's record ignored: its subscription has moved on",
    OfferPartlyTaken = "offered message found no worker or no room",
    Leased = "message leased",
    LeasedAgain = "message leased again",
    LeasedExclusively = "message leased exclusively for its last attempt",
    WorkerSpared = "worker spared for an exclusive lease",
    LeaseRenewed = "lease renewed",
    LeaseExpired = "lease expired",
    Completed = "message completed",
    Abandoned = "message abandoned",
    JobReleased = "message released",
    SettlementStale = "transaction ignored: a lease is not current",
    DeadLettered = "message settled as a dead letter",
    RetentionEnded = "message of a subscription outlived its retention",
    DeadLetterDropped = "dead letter outlived its retention",
    DeadLetterReplayed = "dead letter replayed",
    ReplayOvertaken = "replay ignored: a message is no longer dead",
    WaitingPurged = "waiting messages purged",
    LeasedPurged = "leased messages purged",
    DelayedPurged = "delayed messages purged",
    DeadPurged = "dead letters purged",
    Listed = "message listed",
    ListedWithReason = "message listed with its reason",
    BacklogRefused = "ack: backlog full",
    BacklogBytesRefused = "command refused: backlog at its limit in bytes",
    BacklogLimitReached = "a gateway's own publishes filled a backlog",
    OutputsCommitted = "outputs published with a completion",
    OutputsDropped = "outputs of a stale worker dropped",
    PullAnswered = "pull answered with messages",
    PullEmpty = "pull answered without messages",
    WorkerSilent = "worker fell silent",
    WorkerHeard = "silent worker heard again",
    SilentWorkerPassedOver = "silent worker's turn went to another",
    WorkerLostWithGateway = "worker removed with its gateway",
    WorkerFenced = "worker removed: its producer epoch has ended",
    ToldDeleted = "worker told: its subscription is deleted",
    ToldFenced = "worker told: it is fenced",
    PullFenced = "pull refused: it is fenced",
    MessageHeld = "message held for the order of its group",
    HeldLeased = "held message leased",
    HeldLeasedFromPage = "held message in a page leased",
    HeldPurged = "held messages purged",
    HeldLimitReached = "the limit of held messages reached",
    GroupHeldPurged = "held messages of one group purged",
    PurgedPassed = "message of a purged group dropped as the cursor passes it",
    ReplayedBehindGroup = "dead letter replayed behind messages of its ordered group",
    GroupPutOff = "ordered group put off until the others have ended",
    LeasedAfterDelay = "message leased after its subscription's delay",
    LeasedAtRate = "message leased under its subscription's rate",
    PassedOverByRetry = "waiting message passed over by a retry",
    ResumedWithBacklog = "paused subscription with messages resumed",
    PauseKept = "pause kept by a change of the settings",
    SubscriptionsCompared = "subscriptions equal to the oracle's",
    // Pages.
    MessagePaged = "message copied into a page",
    MessagePagedAgain = "message copied from one page into another",
    ReasonPaged = "reason copied into a page",
    LeasedFromPage = "message in a page leased",
    PagesOvertaken = "pages not committed: planned before the barrier",
    TrimmedPastBacklog = "log trimmed past a message of a subscription",
    BacklogReadFromLog = "log read for a subscription",
    BacklogReadFromPage = "page read for a subscription",
    ReadFailed = "read for a subscription failed part way",
    ReadOvertaken = "read missed an extent that had been moved or dropped",
    PageWriteFailed = "write of pages failed",
    PageListFailed = "listing of pages failed",
    PageDeletionFailed = "deletion of pages failed",
    CrashWithPages = "crash with pages being written or deleted",
    OrphanStored = "page stored after its writer had given up or was gone",
    FormerLeaderSwept = "pages swept by a leader that is gone",
    ResignedLeaderSwept = "pages swept by a leader that has resigned",
    PageDeleted = "page deleted",
    // Lost sessions. `Path::of_lost_sessions` needs the first and the last to stay in their places.
    ToldExpired = "tombstone given: expired",
    ToldExpiredInFlight = "tombstone given: expired, publish behind the end",
    ToldDisplaced = "tombstone given: user's limit",
    ToldDisplacedInFlight = "tombstone given: user's limit, publish behind the end",
    ToldOverflow = "tombstone given: outbox full",
    ToldOverflowInFlight = "tombstone given: outbox full, publish behind the end",
    ToldEvicted = "tombstone given: memory",
    ToldEvictedInFlight = "tombstone given: memory, publish behind the end",
    ToldClosed = "tombstone given: closed",
    ToldClosedInFlight = "tombstone given: closed, publish behind the end",
    ToldRevoked = "tombstone given: revoked",
    ToldRevokedInFlight = "tombstone given: revoked, publish behind the revocation",
    ToldGone = "tombstone given: gateway gone",
    ToldGoneInFlight = "tombstone given: gateway gone with a publish in flight",
    ToldViolation = "tombstone given: protocol violation",
    LatePublishListed = "publish behind its session's end took effect",
    LatePublishFenced = "publish behind its session's end ignored",
    TombstoneNotFinal = "resume answered 503: the tombstone is not final",
    TombstoneTruncated = "tombstone without its oldest ids",
    TombstoneRestored = "tombstone restored: its end is trimmed from the log",
    PublisherKilled = "publisher killed with unanswered publishes",
    PublishListed = "publish resolved by a tombstone",
    PublishResent = "publish sent again in a new session",
    PublishInvalid = "invalid publish refused with BadRequest",
    PublishUnknown = "executed publish rejected: no tombstone",
    // The delivery audit.
    AuditCompared = "audit equal to the oracle's exact count",
    // The end of a run.
    Healed = "world healed and quiescent",
}

impl Path {
    /// Returns the paths of lost sessions, which must be reached both by single gateways and by clusters.
    pub fn of_lost_sessions() -> &'static [Self] {
        &Self::ALL[Self::ToldExpired as usize..=Self::PublishUnknown as usize]
    }
}

/// The number of times that each path was reached.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage(Vec<u64>);

impl Default for Coverage {
    fn default() -> Self {
        Self(vec![0; Path::ALL.len()])
    }
}

impl Coverage {
    /// Increments the count of a path.
    pub fn increment(&mut self, path: Path) {
        self.0[path as usize] += 1;
    }

    /// Returns the count of a path.
    pub fn count(&self, path: Path) -> u64 {
        self.0[path as usize]
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Self) {
        for (mine, theirs) in self.0.iter_mut().zip(&other.0) {
            *mine += theirs;
        }
    }

    /// Returns the descriptions of those of `paths` that were never reached.
    pub fn missing<'a>(&self, paths: impl IntoIterator<Item = &'a Path>) -> Vec<&'static str> {
        paths
            .into_iter()
            .filter(|path| self.count(**path) == 0)
            .map(|path| path.text())
            .collect()
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        Path::ALL
            .iter()
            .try_for_each(|path| writeln!(f, "{:60} {:>12}", path.text(), self.count(*path)))
    }
}
