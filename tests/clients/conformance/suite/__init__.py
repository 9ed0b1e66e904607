"""The conformance suite: runs the same scenarios and faults against every client, and checks their
reports.

Each client library has a driver, a small program that speaks the line protocol in the README. The
suite starts real clusters and driver processes, and a scenario tells the drivers which locks to
acquire while it kills or pauses nodes. Afterwards, the checker verifies that no two clients
considered themselves holders of one lock at the same time.

    main.py           the command line
    runner.py         groups scenarios by cluster, runs them concurrently, and retries slow ones
    context.py        the objects that a scenario uses: clients, proxies, shared faults
    scenarios/        the scenarios, by subject
    client.py         a driver process and its events
    checker.py        mutual exclusion and token order
    secure_cluster.py a cluster with TLS and access tokens
    dev_cluster.py    `oarlock dev`, in place of a cluster
    fake_cluster.py   the in-memory fake of a library, in place of a cluster
    mock_server.py    a node or a token service with scripted responses
    name_server.py    DNS records and faults
    workload.py       a holder and a waiter, which a scenario observes during a fault
    proxy.py          network faults between a client and a node
"""
