"""Tests priorities, schedules, locks and results with Huey."""

import time

from huey import PriorityRedisHuey
from support import RUN_ID, URL

huey = PriorityRedisHuey(RUN_ID, url=URL)
order = []


@huey.task()
@huey.lock_task("double")
def double(number):
    order.append(number)
    return 2 * number


results = [double(1), double(2, priority=10), double.schedule((3,), delay=1)]
while len(order) < 3:
    if task := huey.dequeue():
        huey.execute(task)
    for task in huey.read_schedule():
        huey.enqueue(task)
    time.sleep(0.05)
assert order == [2, 1, 3], order
assert [result.get() for result in results] == [2, 4, 6]
