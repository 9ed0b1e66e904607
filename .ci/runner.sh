# shellcheck shell=bash
# Runs the steps of .ci/run, and reports their failures. The script that sources this file sets
# `target`, and defines a function `step_NAME` for each step.
#
# A job is a background process that runs some steps in order, and is named after the first of them.
# A failed step stops neither its job nor the others, so that one run shows all failures. Each step
# writes to target/ci-logs/NAME.log, and appends its duration to target/ci-times.txt.

logs="$target/ci-logs"
mkdir -p "$logs"
# Has a file for each step that has passed. Another run in this checkout must not count for this one.
passed="$(mktemp -d)"

# The process and the steps of each job that has not been collected.
declare -A job_pids=() job_steps=()
started_steps=()
failed_steps=()
# The steps that had started, but not passed, when the run ended early.
stopped_steps=()

trap stop_jobs EXIT

list_steps() {
    declare -F | sed -n 's/^declare -f step_//p'
}

# Usage: run STEP…. Runs steps in order, and prints their output while they run.
run() {
    local step
    for step in "$@"; do
        start 0 "$step"
        tail --pid="${job_pids[$step]}" --sleep-interval=0.1 --lines=+1 --follow "$logs/$step.log"
        collect "$step"
    done
}

# Usage: start NICENESS STEP…. Starts a job.
start() {
    local niceness=$1 job=$2 step
    shift
    for step in "$@"; do
        : >"$logs/$step.log"
        rm -f "$passed/$step"
    done

    # Job control gives the job a process group, so that it can be stopped if the run ends early.
    set -m
    (
        set +m
        renice --priority "$(($(nice) + niceness))" --pid "$BASHPID" >/dev/null
        for step in "$@"; do
            run_step "$step" >>"$logs/$step.log" 2>&1
        done
    ) &
    set +m
    job_pids[$job]=$!
    job_steps[$job]="$*"
    started_steps+=("$@")
}

# Usage: finish JOB…. Waits for jobs, and prints their output.
finish() {
    local job
    for job in "$@"; do
        collect "$job"
        print_output "$job"
    done
}

print_output() {
    local step
    for step in ${job_steps[$1]}; do
        cat "$logs/$step.log"
    done
}

run_step() {
    local step=$1 started=$SECONDS status
    local TIMEFORMAT="$step: started at $started s, took %0R s, with %0U s of user and %0S s of system time"
    printf '\n== %s, started at %d min %d s\n' "$step" $((started / 60)) $((started % 60))

    # `||` would also make the step ignore the failures of its own commands.
    set +e
    { time { (run_until_error "step_$step") 2>&3 3>&-; }; } 3>&2 2>>"$target/ci-times.txt"
    status=$?
    set -e

    if [ "$status" -eq 0 ]; then
        touch "$passed/$step"
    fi
}

run_until_error() {
    set -eE
    # A command substitution inherits the trap, but continues after an error.
    trap '[[ $- != *e* ]] || echo "failed command: $BASH_COMMAND" >&2' ERR
    "$1"
}

# Waits for a job. A step that was killed, or never started because its job was, has failed too.
collect() {
    local job=$1 step
    # On a busy host, a job with a low priority would hardly get any CPU time. Raising it needs root.
    renice --priority "$(nice)" --pgrp "${job_pids[$job]}" >/dev/null 2>&1 || true
    wait "${job_pids[$job]}" || true

    for step in ${job_steps[$job]}; do
        if [ ! -e "$passed/$step" ]; then
            failed_steps+=("$step")
        fi
    done
    unset "job_pids[$job]"
}

# Fails if a step was left out, so that a new step cannot be forgotten.
require_all_steps() {
    local step
    for step in $(list_steps); do
        if [[ " ${started_steps[*]} " != *" $step "* ]]; then
            echo "FAILED: the step $step is not scheduled" >"$logs/$step.log"
            failed_steps+=("$step")
        fi
    done
}

exit_if_failed() {
    if [ ${#failed_steps[@]} -gt 0 ]; then
        exit 1
    fi
}

# Stops the jobs that have not been collected, and reports the failures. The output of a stopped step
# shows where a run that timed out was hanging.
stop_jobs() {
    local job step
    for job in "${!job_pids[@]}"; do
        kill -- "-${job_pids[$job]}" 2>/dev/null || true
        for step in ${job_steps[$job]}; do
            if [ -s "$logs/$step.log" ] && [ ! -e "$passed/$step" ]; then
                stopped_steps+=("$step")
            fi
        done
    done
    rm -rf "$passed"
    report_failures
}

# Repeats the failures, because some viewers show only the end of a long log. The names come last.
report_failures() {
    local step
    for step in "${stopped_steps[@]}" "${failed_steps[@]}"; do
        printf '\n== excerpts from %s\n' "$logs/$step.log"
        grep --text -A 8 ' panicked at ' "$logs/$step.log" | tail -n 40 || true
        grep --text -E -A 40 '^(FAILED|FAIL:|ERROR:| *not ok |--- FAIL:)' "$logs/$step.log" | tail -n 80 || true
        tail -n 20 "$logs/$step.log"
    done

    for step in "${stopped_steps[@]}"; do
        printf '\n== %s had not passed when the run was stopped\n' "$step"
        failed_tests_in "$logs/$step.log" | sed 's/^/    /'
    done
    for step in "${failed_steps[@]}"; do
        printf '\n== %s failed\n' "$step"
        failed_tests_in "$logs/$step.log" | sed 's/^/    /'
    done
}

# Prints the lines of a log that name a failed test, at most 20, and the command that ran it.
failed_tests_in() {
    local patterns=(
        # Rust's tests, and the errors of cargo, rustc and clippy
        -e ' (\.\.\.|---) FAILED$' -e '^error(\[E[0-9]+\])?: '
        # unittest, pytest and the project's own runners
        -e '^(FAILED|FAIL:|ERROR:)'
        # Node and Go
        -e '^ *(not ok |✖ |--- FAIL:)'
    )
    grep --text -E "${patterns[@]}" "$1" | awk '!seen[$0]++ && ++count <= 20' || true
    unfinished_tests_in "$1"
    grep --text '^failed command: ' "$1" | tail -n 1 || true
}

# Prints the Rust tests that were reported as slow, and then never finished.
unfinished_tests_in() {
    awk '
        /^test .* has been running for over / { is_running[$2] = 1 }
        /^test .* \.\.\. / { delete is_running[$2] }
        END { for (name in is_running) print "test " name " did not finish" }
    ' "$1"
}
