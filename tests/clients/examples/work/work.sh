#!/bin/sh
# The work of an example that runs a command. README.md in the parent directory describes it.
#
# A child process does the steps, as in most scripts, so that a trial notices if only its parent is
# stopped. With WORK_IN_PROCESS set, there is no child. With WORK_STEPS set, the work returns after that
# many steps, like one of several statements.
record() {
    echo "$TRIAL_COPY $1 ${OARLOCK_TOKEN:--}" >>"$TRIAL_JOURNAL"
}

work() {
    steps=0
    # The trial removes the journal at its end.
    while [ -e "$TRIAL_JOURNAL" ] && [ "$steps" != "${WORK_STEPS-}" ]; do
        steps=$((steps + 1))
        record step
        sleep 0.2
        read -r order <"$TRIAL_ORDER"
        case $order in
            finish) record 'done' && return 0 ;;
            fail)
                # A later command of the job succeeds, and must not turn the job into a success.
                [ ! -w "$TRIAL_ORDER" ] || echo finish >"$TRIAL_ORDER"
                record failed
                echo "the work failed" >&2
                return 1
                ;;
        esac
    done
}

if [ -n "${WORK_IN_PROCESS-}" ]; then work; else (work); fi
exit
