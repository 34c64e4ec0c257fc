"""The Python clients of writers.py, which describes their output. Usage: writer.py LIBRARY PORT..."""

import asyncio
import itertools
import select
import sys

library, *ports = sys.argv[1:]
addresses = [("127.0.0.1", int(port)) for port in ports]


async def write_until_input_ends(increment):
    for number in itertools.count():
        if select.select([sys.stdin], [], [], 0)[0]:
            return
        try:
            await increment(f"{library}:{number}")
            print("ok", flush=True)
        except Exception as error:
            print(ascii(error).replace("\n", " "), flush=True)
        await asyncio.sleep(0.05)


async def redis_py():
    import redis

    client = redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*address) for address in addresses])
    await write_until_input_ends(lambda key: asyncio.to_thread(client.incr, key))


async def valkey_glide():
    import glide

    # The default is standard output.
    glide.Logger.set_logger_config(glide.LogLevel.OFF)
    nodes = [glide.NodeAddress(*address) for address in addresses]
    # The suite accepts no error during a migration, and the default timeout is 250 ms.
    settings = glide.GlideClusterClientConfiguration(nodes, request_timeout=5000)
    client = await glide.GlideClusterClient.create(settings)
    await write_until_input_ends(client.incr)
    await client.close()


asyncio.run({"redis-py": redis_py, "valkey-glide": valkey_glide}[library]())
