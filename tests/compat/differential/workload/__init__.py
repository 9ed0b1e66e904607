"""The seeded requests.

The workload consists of rounds. Each round has its own lock names and identities, and leaves its
state behind, so the snapshots of the replicas have a variety of rows.

    round.py         what a round has created, and the sending of one request
    waits.py         requests that stay in a queue while others are sent
    events.py        the comparison of all events of a round
    access.py        tokens, identities, issuers and usage
    options.py       the forms and options of an acquire
    acquires.py      random acquires, dry runs and retries
    leases.py        requests for leases, sessions, holders and values
    freezes.py       freezes and their schedules
    reads.py         inspections, lists and the history
    lifecycles.py    the life of one lease, for each option and for random combinations
    rare_cases.py    sequences that random requests would seldom produce
    invalid.py       invalid requests
    batches.py       many requests in one write
    redis.py         the Redis protocol
    foreign.py       the Terraform, lockgate and Tracker protocols
    plan.py          the order of the rounds, and the mix of a random round

Two clusters must respond identically to it, although their clocks and their random ids differ:

- Every duration is either a few milliseconds, and the workload waits for its end, or at least five
  minutes, which no scenario reaches.
- After each write, `Waits.settle` waits for the work that the leader does in the background.
- A grant with several leases shows the lease with the lowest id. All leases that can share a grant
  therefore have the same owner, metadata and options.
"""
