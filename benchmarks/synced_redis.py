"""A client for django-redis whose writes return only once two servers have them on disk, as those of three nodes do."""

from typing import Any

import redis

from benchmarks.measures import WrongAnswer

SYNC_TIMEOUT_MS = 2_000
"""Both waits together stay below redis-py's socket timeout of five seconds, so that the server's answer arrives."""
READS = frozenset({"GET", "MGET", "EXISTS", "TTL", "PTTL"})
"""The reads behind Django's cache API. Every other command counts as a write."""


class SyncedPipeline(redis.client.Pipeline):
    """Sends ``WAITAOF`` behind its commands, so that waiting for the disks takes no further round trip."""

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        # WAITAOF asks the replicas only once. If that question arrives together with the write, a replica answers
        # with its state before the sync, and reports again up to a second later. WAIT holds the question back until
        # a replica has the write, so that Redis is not charged for that second.
        self.execute_command("WAIT", 1, SYNC_TIMEOUT_MS)
        self.execute_command("WAITAOF", 1, 1, SYNC_TIMEOUT_MS)
        *results, _, (on_primary, on_replicas) = super().execute(raise_on_error)
        if not on_primary or not on_replicas:
            raise WrongAnswer(f"Redis did not have a write on two disks within {SYNC_TIMEOUT_MS} ms.")
        return results


class SyncedRedis(redis.Redis):
    """For django-redis' ``REDIS_CLIENT_CLASS`` option."""

    def pipeline(self, transaction: bool = True, shard_hint: Any = None) -> SyncedPipeline:
        # Inside MULTI, WAITAOF returns at once. So a pipeline is never a transaction here.
        return SyncedPipeline(self.connection_pool, self.response_callbacks, transaction=False, shard_hint=shard_hint)

    def execute_command(self, *args: Any, **options: Any) -> Any:
        if args[0] in READS:
            return super().execute_command(*args, **options)
        pipeline = self.pipeline()
        pipeline.execute_command(*args, **options)
        (result,) = pipeline.execute()
        return result
