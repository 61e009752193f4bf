"""The two ways in which a check or a measurement ends early."""


class Failure(Exception):
    """A check has failed, or a measurement cannot be taken. The text says why."""


class Skip(Exception):
    """This machine lacks something that the check needs."""


def expect(holds: object, otherwise: object) -> None:
    if not holds:
        raise Failure(otherwise)
