"""The clients and checks of recipes.rs. Arguments: a seed, two gateways in us, two in eu.

Waiters never poll or time out, so a lost watch event stops them and fails the test.
"""

import itertools
import logging
import os
import random
import sys
import threading
import time
import traceback

from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import ConnectionLoss, SessionExpiredError

TIMEOUT = 60
SESSION_TIMEOUT = 8
GATEWAYS = {"us": [0, 1], "eu": [2, 3]}
OTHER = {"us": "eu", "eu": "us"}
ADDRESSES = sys.argv[2:]
rng = random.Random(sys.argv[1])


def fail(*exception):
    traceback.print_exception(*exception[:3])
    os._exit(1)


def spawn(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def eventually(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.02)


def inject(fault, *targets):
    for target in targets:
        print(fault, target, flush=True)
        input()


def connect(gateway):
    """Returns a client that falls back to the other gateway of the same region."""
    retry = {"max_tries": -1, "max_delay": 0.3}
    hosts = f"{ADDRESSES[gateway]},{ADDRESSES[gateway ^ 1]}"
    client = KazooClient(hosts, SESSION_TIMEOUT, randomize_hosts=False, connection_retry=retry, command_retry=retry)
    client.start(TIMEOUT)
    return client


def watch_until(client, condition):
    """Evaluates `condition(watch)` again after each event. kazoo also triggers watches when it disconnects."""
    changed = threading.Event()
    while not client.retry(condition, lambda _: changed.set()):
        changed.wait()
        changed.clear()


class Exclusive:
    """A lock or an election. A client counts as a holder while the session of its node is connected."""

    def __init__(self, path, keep):
        self.path, self.keep = path, keep
        self.holders = {}
        self.mutex = threading.Lock()
        self.turns = [0] * len(ADDRESSES)

    def hold(self, gateway, lock):
        client = lock.client
        stat = client.retry(client.exists, f"{self.path}/{lock.node}")
        if not stat:
            return
        self.turns[gateway] += 1
        with self.mutex:
            self.holders[gateway] = lambda: (client.client_id or [0])[0] == stat.ephemeralOwner
        while True:
            with self.mutex:
                active = [holder for holder, is_connected in self.holders.items() if is_connected()]
            assert len(active) <= 1, f"clients {active} both hold {self.path}"
            time.sleep(0.05)
            if not self.keep():
                break
        with self.mutex:
            del self.holders[gateway]

    def lock(self, gateway, client):
        while True:
            lock = client.Lock(self.path)
            with lock:
                self.hold(gateway, lock)

    def elect(self, gateway, client):
        while True:
            election = client.Election(self.path)
            election.run(self.hold, gateway, election.lock)

    def wait_for_turns(self, gateways):
        before = list(self.turns)
        for gateway in gateways:
            eventually(f"client {gateway} gets {self.path}", lambda: self.turns[gateway] > before[gateway])


class Queue:
    def __init__(self, producer):
        self.queue = producer.Queue("/queue")
        self.numbers = itertools.count()
        self.acknowledged, self.taken, self.interrupted = set(), [], []
        self.may_repeat = False
        producer.retry(producer.ensure_path, "/queue")

    def produce(self, count):
        for number in itertools.islice(self.numbers, count):
            try:
                self.queue.put(b"%d" % number)
                self.acknowledged.add(number)
            except (ConnectionLoss, SessionExpiredError):
                pass

    def consume(self, client):
        queue, last, getting = client.Queue("/queue"), -1, False

        def on_state(state):
            # The recipe drops an item if the reply to its deletion is lost.
            if getting and state == KazooState.SUSPENDED:
                self.interrupted.append(client)

        client.add_listener(on_state)
        # Another client has created the queue, perhaps in the other region.
        client.retry(client.sync, "/")
        while True:
            watch_until(client, lambda watch: client.get_children("/queue", watch))
            getting = True
            item = client.retry(queue.get)
            getting = False
            if item:
                number = int(item)
                assert self.may_repeat or (number > last and number not in self.taken), f"got {number} after {self.taken}"
                self.taken.append(number)
                last = number
                time.sleep(0.5)  # Slow consumers leave items in the queue for the fault.

    def drain(self):
        eventually("the queue is empty", lambda: self.queue.client.retry(len, self.queue) == 0)
        eventually("all items arrive", lambda: len(self.acknowledged.difference(self.taken)) <= len(self.interrupted))


class Scenario:
    def __init__(self):
        self.home, self.in_fault = "us", False
        self.all = range(len(ADDRESSES))
        inject("start", *self.all)
        self.control = connect(0)
        self.queue = Queue(self.control)
        # The lock changes hands all the time. The leader stays in office during a fault.
        self.lock = Exclusive("/lock", lambda: False)
        self.election = Exclusive("/election", lambda: self.in_fault)
        self.waiters = [connect(gateway) for gateway in self.all]
        for gateway in self.all:
            spawn(self.lock.lock, gateway, connect(gateway))
            spawn(self.election.elect, gateway, connect(gateway))
            spawn(self.queue.consume, connect(gateway))

    def wait_at_barrier(self, client):
        # kazoo's Barrier.wait() does not set its watch again after a reconnect.
        watch_until(client, lambda watch: client.sync("/") and not client.exists("/barrier", watch))
        assert not self.in_fault, "a client passed the closed barrier"

    def run(self, fault):
        inject("round", fault.__name__)
        self.in_fault = True
        barrier = self.control.Barrier("/barrier")
        barrier.create()
        waiters = [spawn(self.wait_at_barrier, client) for client in self.waiters]
        eventually("there is a leader", lambda: self.election.holders)
        self.queue.produce(10)
        fault()
        self.in_fault = False
        barrier.remove()
        self.queue.produce(2)
        eventually("all clients pass the barrier", lambda: not any(waiter.is_alive() for waiter in waiters))
        self.lock.wait_for_turns(self.all)
        self.election.wait_for_turns(self.all)
        self.queue.drain()

    def kill_gateways(self):
        victims = [rng.choice(gateways) for gateways in GATEWAYS.values()]
        inject("kill", *victims)
        self.lock.wait_for_turns(self.all)
        inject("start", *victims)

    def freeze_leaders_region(self):
        region = "us" if min(self.election.holders.copy(), default=0) in GATEWAYS["us"] else "eu"
        inject("freeze", *GATEWAYS[region])
        others = GATEWAYS[OTHER[region]]
        eventually("the other region has the leader", lambda: any(gateway in self.election.holders for gateway in others))
        inject("thaw", *GATEWAYS[region])

    def switchover(self):
        self.home = OTHER[self.home]
        inject("switchover", self.home)

    def failover(self):
        """Loses the node of a lock whose holder cannot be notified, while a rival asks for that lock."""
        old, new = GATEWAYS[self.home], GATEWAYS[OTHER[self.home]]
        lost = Exclusive("/lost", lambda: self.in_fault)
        holder, rival = connect(old[0]), connect(new[0])
        self.queue.may_repeat = True
        inject("isolate", self.home)
        spawn(lost.lock, old[0], holder)
        eventually("the isolated home grants the lock", lambda: old[0] in lost.holders)
        inject("freeze", *old)
        inject("kill", self.home)
        inject("failover", OTHER[self.home])
        spawn(lost.lock, new[0], rival)
        eventually("the new home grants the lock", lambda: new[0] in lost.holders)
        inject("thaw", *old)
        eventually("the former holder reconnects", lambda: holder.connected)


def main():
    sys.excepthook = fail
    threading.excepthook = lambda exception: fail(*exception)
    logging.getLogger("kazoo").setLevel(logging.ERROR)
    end = time.monotonic() + 60 * int(os.environ.get("MERIDIAN_MINUTES", 0))
    scenario = Scenario()
    faults = [scenario.kill_gateways, scenario.switchover, scenario.freeze_leaders_region]
    for fault in faults:
        scenario.run(fault)
    while time.monotonic() < end:
        scenario.run(rng.choice(faults))
    scenario.run(scenario.failover)
    print(f"locks {scenario.lock.turns}, leaders {scenario.election.turns}, items {len(scenario.queue.taken)}", file=sys.stderr)
    os._exit(0)


main()
