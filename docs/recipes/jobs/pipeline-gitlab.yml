# .gitlab-ci.yml: one pipeline at a time has staging, from its first job to its last. Set OARLOCK_ENDPOINTS, and
# OARLOCK_CA and OARLOCK_TOKEN_FILE as variables of type File, in the settings of the project.
stages: [lock, deploy, test, unlock]
workflow:
  rules:
    - if: $CI_COMMIT_BRANCH == $CI_DEFAULT_BRANCH
variables:
  # All jobs of this pipeline are one holder.
  # Parallel `oarlock acquire` calls with this name share the lock: use `oarlock run`, or clear the variable.
  OARLOCK_AS: $CI_PROJECT_PATH pipeline $CI_PIPELINE_ID
default:
  # Runners that have `oarlock` and reach the cluster. A job that waits occupies one, so have more runners than
  # pipelines that wait, or give the job `lock` runners of its own.
  tags: [oarlock]
lock:
  stage: lock
  timeout: 130 minutes
  script:
    - oarlock acquire deploy/staging --ttl 15m --wait 2h
deploy:
  stage: deploy
  script:
    - oarlock run deploy/staging --held -- ./deploy.sh
test:
  stage: test
  script:
    - oarlock run deploy/staging --held -- ./test.sh
unlock:
  stage: unlock
  # A cancelled pipeline does not run this job. Its lock ends with the TTL.
  when: always
  script:
    - oarlock release
