/**
 * Methods and getters of the client's internal classes, whose names the minified
 * builds shorten. A name that is missing here costs only a few bytes.
 *
 * Every property of that name is renamed, on whatever object. So list no name
 * that is also public, stored, sent or the platform's. No pattern can tell them
 * apart: `isStaying` is a getter, but `isBehind` is stored.
 */
export const INTERNAL_NAMES = `
  abandonIfOverdue addHandle addRewind addWorker admit advance afterUnfinished
  ageRequests allowUnread askForUrl attach awaitsAck cancelRestart canRenew
  canTakeOver changesUser checkNotStopped checkRunning closeAfter
  closeAll closeHandle closeSocket continueAt countGap countJobsFrom covers
  coversAny decodeBody deliver detach disown emitAndWait endHandles failAll
  finishJobs firstUrl flush forgetPredecessors give giveAllBack giveBack giveUp
  hangUp hasDropped hasHandles hasLeft hasListener hasLoop hasTimeToBegin
  holdUntil intercept interruptRewinds isAttached isAttempting isContinued isDone
  isForeign isFull isGivenBack isHeld isInDoubt isJoinCalled isNeeded isNew
  isOverdue isPaused isReady isRedelivery isRefusalFinal isRenewalLate isRenewing
  isRepeating isSpent isStaying isStored isSwapping isUp isWorking joinHandle
  joinMessages jsonBytes keepIfOwn largestBytes leaseOf leaveIfUnread leaveReason
  letRunOut lose markInterrupted mattersAfter mayAddRenewal mayRewind measure
  move moveTo msUntilEnd msUntilLimit msUntilRenewal mustAsk mustBeKept nameToken
  needsNoRight needsUrl nextRequestId noteForeignWatermark noteGap noteRemovals
  offer outlastsLimitBy partsOf passUnread positionOf prefetch report reportGap
  reportGaps reportOverrun reserve restore runningHandlers sendOnce sequenceIds
  setMember setStatus settleBy skipTo startAt startOver stopAfterJobs storePlace
  streamBy submit suspect swap takeAll takeGap takeHadGap takeLeft takeRewound
  tick toGroupMessage unwatch updateCredit visit waitForTurn
  wantsToken warnIfUnheard warnOfFailure whenRestored whenStarted windDown
  withhold wouldWait
`
  .trim()
  .split(/\s+/);

/**
 * Fields whose names are shortened too. Each holds the part of the client that it
 * is named for, and so is neither stored nor sent.
 */
export const PART_NAMES = `
  connection events inbox joinRetries journal refreshes renewal reporter requests
  router settings subscriptions tombstones urls watchdog watchers
`
  .trim()
  .split(/\s+/);
