/**
 * Methods and getters of the client's internal classes, whose names the minified
 * builds shorten. A name that is missing here costs only a few bytes.
 *
 * Every property of that name is renamed, on whatever object. So list no name
 * that is also public, stored, sent or the platform's. No pattern can tell them
 * apart: `isBarred` is a getter, but `isNamed` is stored.
 */
export const INTERNAL_NAMES = `
  abandonIfOverdue accept addHandle addWorker admit afterMessage ageRequests
  allowUnread askForUrl attach awaitsAck awaitsRewind canRenew canTakeOver
  changesUser checkNotStopped checkRunning closeAfter closeAll closeHandle
  continueAtJoin continueHandles continueMessages countJobsFrom coversAny
  deliver detach disown emitAndWait endHandles failAll finishJobs firstUrl flush
  forgetPredecessors give giveAllBack giveBack giveUp hangUp hasHandles
  hasJoinWithGap hasListener hasOrphansOf hasTimeToBegin holdUntil intercept
  isAttached isAttempting isBarred isContinued isDue isForMessages isForeign
  isFull isGivenBack isHandle isHeld isInDoubt isJoinCalled isJoiningMessages
  isLeaving isNeeded isNew isNewRemoval isOverdue isPaused isReady isRedelivery
  isRefusalFinal isRefused isRenewalLate isRenewing isRepeating isRepeatingJoin
  isSpent isStored isSwapping isWorking joinHandle joinMessages joinsOf
  jsonBytes keepIfOwn keepsPlace largestBytes leaseOf leaveIfUnread leaveReason
  letRunOut lose markInterrupted mayAddRenewal mayBeMember mayRewind measure
  move msUntilEnd msUntilLimit msUntilRenewal mustAsk mustBeKept nameToken
  needsNoRight needsUrl newHandles nextRequestId note noteEndedHandles
  noteForJoin noteForeignWatermark noteGap noteGapIfStoreLost noteLoss
  noteRemovals offer openMessages outlastsLimitBy partsOf passUnread positionOf
  prefetch regain rejoinMessages rejoins report reportDirect reportGap
  reportGaps reportJoin reportOverrun reserve restart restore resultOfJoin
  runningHandlers secondsLeft sendOnce sequenceIds sessionStart setMember
  setStatus settleBy skipTo startAtJoin startOver stopAfterJobs storePlace
  streamBy submit suspect swap takeAll takeLeft takeLoss takeLostStoreGap tick
  toGroupMessage unwatch updateCredit visit waitForTurn wantsToken warnIfUnheard
  warnOfFailure whenRestored whenStarted windDown withdraw withdrawRejoins
  withhold wouldWait
`
  .trim()
  .split(/\s+/);

/**
 * Fields whose names are shortened too. Each holds the part of the client that it
 * is named for, and so is neither stored nor sent.
 */
export const PART_NAMES = `
  connection events inbox joinRetries journal readers refreshes renewal reporter
  requests router settings subscriptions tombstones urls watchdog watchers
`
  .trim()
  .split(/\s+/);
