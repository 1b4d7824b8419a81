"""kt's exceptions, within this package's exception hierarchy.

Code that was written for kt catches these names; code that was written for this package catches the classes of
``django_keyspace.exceptions``. An error of an operation is both: ``KyotoNotANumber`` is a :class:`ProtocolError` and a
``NotANumber``. The combined classes are made here, once, so that they can be pickled.
"""

from typing import ClassVar, Final

from django_keyspace.exceptions import (
    ERRORS_BY_CODE,
    ConfigurationError,
    KeyspaceError,
    LocalError,
    TransportError,
    UnknownOutcome,
    Unresponsive,
)


class KyotoTycoonError(KeyspaceError):
    """Base of kt's errors."""

    code: ClassVar[str] = "kyoto"


class ImproperlyConfigured(KyotoTycoonError, ConfigurationError):
    """The client is misconfigured: an unknown serializer, a missing library, or no secret for pickles."""

    code = "kyoto-configuration"


class ProtocolError(KyotoTycoonError):
    """The store refused the call: a wrong type, a missing key, a bad database. Nothing was changed."""

    code = "kyoto-refused"


class ServerConnectionError(KyotoTycoonError):
    """The node did not answer in time. For a write, the message says whether it may have been applied."""

    code = "kyoto-connection"


class ServerError(KyotoTycoonError):
    """The store is full, locked or damaged."""

    code = "kyoto-server"


class ScriptError(KyotoTycoonError):
    """A script failed, or no script has that name. Nothing was changed."""

    code = "kyoto-script"


_FAMILIES: Final[tuple[tuple[type[KeyspaceError], type[KyotoTycoonError]], ...]] = (
    (ConfigurationError, ImproperlyConfigured),
    (LocalError, ProtocolError),
    (TransportError, ServerConnectionError),
    (UnknownOutcome, ServerConnectionError),
    (KeyspaceError, ServerError),
)
"""kt's class for each branch of the exception tree. The first match wins."""


def _combined_class(
    error_class: type[KeyspaceError], kt_class: type[KyotoTycoonError] | None = None
) -> type[KeyspaceError]:
    """Return a class that inherits from both an error class of this package and one of kt, such as ``KyotoNotANumber``.

    If ``kt_class`` is None, use the one for the error's branch of the exception tree. If one of the two classes already
    inherits from the other, no new class is needed.
    """
    if kt_class is None:
        kt_class = next(candidate for branch, candidate in _FAMILIES if issubclass(error_class, branch))
    if issubclass(error_class, kt_class):
        return error_class
    if issubclass(kt_class, error_class):
        return kt_class
    name = f"{'Script' if kt_class is ScriptError else 'Kyoto'}{error_class.__name__}"
    # Each combined class is a global of this module, where pickle finds it by its name.
    combined = globals().get(name)
    # Create the class, unless an earlier call has made it for this error class.
    if not isinstance(combined, type) or not issubclass(combined, error_class):
        attributes = {"__doc__": error_class.__doc__, "__module__": __name__, "code": error_class.code}
        combined = globals()[name] = type(name, (kt_class, error_class), attributes)
    return combined


for _cls in [*ERRORS_BY_CODE.values(), Unresponsive]:
    _combined_class(_cls)
    _combined_class(_cls, ScriptError)


def as_kt_error(error: KeyspaceError, family: type[KyotoTycoonError] | None = None) -> KeyspaceError:
    """Return an equivalent error that is also an instance of one of kt's classes.

    Arguments:
        error: an error of this package.
        family: the class of kt to use; None looks it up in :data:`_FAMILIES`.
    """
    if isinstance(error, family or KyotoTycoonError):
        return error
    kt_error = _combined_class(type(error), family)(*error.args)
    kt_error.__cause__ = error.__cause__
    kt_error.__traceback__ = error.__traceback__
    return kt_error
