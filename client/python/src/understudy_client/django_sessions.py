"""A session backend for Django. `SESSION_ENGINE` is this module's name.

The setting `UNDERSTUDY_SESSIONS` is a dictionary with `endpoints`, `namespace`, an optional `prefix` for the
keys, and any other arguments of `Client`.
"""

import functools
from datetime import timedelta
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.dispatch import receiver

from ._blocking import Client, Namespace
from ._ttl import TTL_MAX

__all__ = ["SessionStore"]

_SETTING = "UNDERSTUDY_SESSIONS"
_SESSION_KEY_CHARACTERS_MAX = 255
# A renewal is a write, so an unchanged session is renewed only after this share of its time to live.
_RENEWAL_SHARE = 0.1


@functools.cache
def _configured() -> tuple[Namespace, str]:
    """Returns the namespace and the prefix of the keys. All sessions of a process share one client."""
    options = getattr(settings, _SETTING, None)
    if not isinstance(options, dict) or not {"endpoints", "namespace"} <= options.keys():
        raise ImproperlyConfigured(f"{_SETTING} must be a dictionary with 'endpoints' and 'namespace'")
    options = dict(options)
    name, prefix = options.pop("namespace"), options.pop("prefix", "session/")
    if not isinstance(prefix, str):
        raise ImproperlyConfigured(f"{_SETTING}: prefix must be str, not {type(prefix).__name__}")
    try:
        return Client(**options).namespace(name), prefix
    except (TypeError, ValueError, OSError) as error:
        raise ImproperlyConfigured(f"{_SETTING}: {error}") from error


@receiver(setting_changed)
def _on_setting_changed(setting: str, **arguments: Any) -> None:
    if setting == _SETTING:
        _configured.cache_clear()


class SessionStore(SessionBase):
    """Stores each session as one object with a time to live.

    The async methods run the blocking client in a thread, because an `AsyncClient` belongs to one event
    loop, and Django under WSGI starts a new loop for each request.
    """

    _session_key: str | None

    def __init__(self, session_key: str | None = None) -> None:
        self._namespace, self._prefix = _configured()
        super().__init__(session_key)

    def load(self) -> dict[str, Any]:
        stored = self._read(self.session_key)
        if stored is None:
            # The next save then draws a new key, so that a browser cannot choose its own.
            self._session_key = None
            return {}
        return stored[0]

    def exists(self, session_key: str | None) -> bool:
        return self._read(session_key) is not None

    def create(self) -> None:
        while True:
            self._session_key = self._get_new_session_key()  # type: ignore[attr-defined]
            try:
                self.save(must_create=True)
            except CreateError:
                continue
            self.modified = True
            return

    def save(self, must_create: bool = False) -> None:
        if self.session_key is None:
            return self.create()
        key = self._prefix + self.session_key
        data = self._get_session(no_load=must_create)  # type: ignore[attr-defined]
        ttl = timedelta(seconds=min(max(self.get_expiry_age(), 0), TTL_MAX.total_seconds()))
        if not must_create and not self.modified and self._is_current(data, ttl):
            return
        transaction = self._namespace.transaction()
        if must_create:
            transaction.if_absent(key)
        else:
            transaction.if_present(key)
        if ttl:
            transaction.put(key, self.encode(data), ttl=ttl)
        else:
            transaction.delete(key)
        # Loading clears the session key if the session is gone, and such a session must stay gone.
        if self.session_key is None or not transaction.commit():
            raise CreateError if must_create else UpdateError

    def delete(self, session_key: str | None = None) -> None:
        session_key = self.session_key if session_key is None else session_key
        if session_key is not None and self._validate_session_key(session_key):
            self._namespace.delete(self._prefix + session_key)

    @classmethod
    def clear_expired(cls) -> None:
        """Does nothing, because the servers delete expired sessions."""

    async def aload(self) -> dict[str, Any]:
        return await sync_to_async(self.load, thread_sensitive=False)()

    async def aexists(self, session_key: str | None) -> bool:
        return await sync_to_async(self.exists, thread_sensitive=False)(session_key)

    async def acreate(self) -> None:
        await sync_to_async(self.create, thread_sensitive=False)()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save, thread_sensitive=False)(must_create)

    async def adelete(self, session_key: str | None = None) -> None:
        await sync_to_async(self.delete, thread_sensitive=False)(session_key)

    @classmethod
    async def aclear_expired(cls) -> None:
        """Does nothing, because the servers delete expired sessions."""

    def _validate_session_key(self, key: str | None) -> bool:
        """Also rejects a cookie that is too long for an object's key. Django sets the lower limit."""
        return key is not None and 8 <= len(key) <= _SESSION_KEY_CHARACTERS_MAX and key.isascii()

    def _read(self, session_key: str | None) -> tuple[dict[str, Any], timedelta | None] | None:
        """Returns the stored data and its remaining time, or None if the session is absent or expired."""
        if session_key is None or not self._validate_session_key(session_key):
            return None
        found = self._namespace.get(self._prefix + session_key)
        if found is None or found.ttl == timedelta(0) or not isinstance(found.value, bytes):
            return None
        return self.decode(found.value.decode(errors="replace")), found.ttl

    def _is_current(self, data: dict[str, Any], ttl: timedelta) -> bool:
        """Whether the stored session has this data and nearly this time to live."""
        stored = self._read(self.session_key)
        if stored is None:
            raise UpdateError
        stored_data, remaining = stored
        return stored_data == data and remaining is not None and abs(ttl - remaining) < ttl * _RENEWAL_SHARE
