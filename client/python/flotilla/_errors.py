"""The exceptions of failed calls."""


class FlotillaError(Exception):
    """A call failed. It had no effect, unless this is an `OutcomeUnknownError`.

    `reason` is the name of an `ErrorReason` in flotilla.proto, or `CONFLICT` from `Client.transact`.
    """

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(reason, message)
        self.reason = reason
        self.message = message

    def __str__(self) -> str:
        return f"{self.reason}: {self.message}"


class OutcomeUnknownError(FlotillaError):
    """A write may have been applied, or may still be.

    Repeating it with `idempotency_key`, within 10 minutes of the first call, applies it exactly once. The key
    is `None` for a write that takes none.
    """

    idempotency_key: str | None = None


class CompactedError(FlotillaError):
    """The cluster no longer has all changes after a watch's cursor. Watch with `list=True` instead."""


class LockHeldError(FlotillaError):
    """Another holder had the lock for the whole wait."""


class LockLostError(FlotillaError):
    """A lock was deleted or could not be renewed, so another holder may have had it before its release."""
