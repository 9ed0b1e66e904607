"""Runs the examples that users copy, and checks that they protect their work when things go wrong.

The table in `rows` describes each example: where it stands, how to start it, and what its page
promises. A trial starts a cluster and copies of one example, and injects one fault. In place of the
user's work, each copy appends lines to a journal, from which the checks read who worked when.

    main.py      the command line, and the report
    row.py       the description of an example
    sources.py   reads examples from their files and pages
    coverage.py  finds examples without a row
    trials.py    the faults, and what must happen after each
    stage.py     the waits and checks that the trials share
    journal.py   the record of the work, and the check for overlaps
    lab.py       the cluster, the load balancer and the other servers of one trial
    postgres.py  a database for one trial
    host.py      one copy of an example: its directory, variables and processes
    faults.py    puts known faults back into the examples, to test the harness itself
"""
