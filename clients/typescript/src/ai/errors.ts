/** The application's server has refused a question or a Stop. */
export class ChatRequestError extends Error {
  override readonly name = "ChatRequestError";

  constructor(readonly status: number) {
    super(`the chat's server answered with the status ${status}`);
  }
}

/**
 * An attempt to answer has failed. The job may be tried again, and
 * `resumeStream()` then replaces the half answer.
 */
export class AnswerError extends Error {
  override readonly name = "AnswerError";

  constructor(
    /**
     * The name of the stream's error, such as `Stale`, `UserError` or
     * `IdleTimeout`. `Gap` means that the page may have missed parts of it, and
     * `Unsupported` that a part is neither text nor a UI chunk that fits.
     */
    readonly code: string,
    message = "the answer was interrupted",
  ) {
    super(`${code}: ${message}`);
  }
}
