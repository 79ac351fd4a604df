"""Error types."""

from typing import Any


class MaculaError(Exception):
    """An error from the client or gateway. Match on `code`; the message is meant for humans."""

    def __init__(self, code: str, message: str, hint: str | None = None, may_have_run: bool = False) -> None:
        super().__init__(f"{message} ({hint})" if hint else message)
        self.code = code
        self.may_have_run = may_have_run
        """Whether the call may have reached its handler, in which case a retry could run it twice."""

    @classmethod
    def read(cls, error: dict[str, Any]) -> "MaculaError":
        return cls(error["code"], error["message"], error.get("hint"), error.get("may_have_run", False))


class Unsent(MaculaError):
    """The request was not sent because there is no connection, so it is safe to retry."""

    def __init__(self) -> None:
        super().__init__("unreachable", "not connected")


def unreachable(message: str, may_have_run: bool = False) -> MaculaError:
    return MaculaError("unreachable", message, may_have_run=may_have_run)
