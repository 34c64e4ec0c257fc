"""Tests direct and group messages with both channel layers of Django Channels."""

import asyncio

from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer
from support import RUN_ID, URL


async def main():
    for layer_type in [RedisChannelLayer, RedisPubSubChannelLayer]:
        layer = layer_type(hosts=[URL], prefix=RUN_ID)
        channel = await layer.new_channel()
        await layer.group_add("cats", channel)
        # The pub/sub layer does not wait for its subscriptions to be confirmed.
        await asyncio.sleep(0.5)
        await layer.send(channel, {"type": "direct"})
        assert await layer.receive(channel) == {"type": "direct"}
        await layer.group_send("cats", {"type": "group"})
        assert await layer.receive(channel) == {"type": "group"}
        await layer.flush()


asyncio.run(main())
