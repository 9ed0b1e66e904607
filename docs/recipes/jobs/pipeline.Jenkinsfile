// One build at a time has staging, from its first stage to its last. Agents with the label `oarlock` have the program
// and reach the cluster. A stage that waits occupies an executor, so have more executors than builds that wait.
pipeline {
    agent none
    options { timeout(time: 4, unit: 'HOURS') }
    environment {
        OARLOCK_ENDPOINTS = 'node1:7400,node2:7400,node3:7400'
        OARLOCK_CA = '/etc/oarlock/ca.crt'
        OARLOCK_ACCESS_TOKEN = credentials('oarlock-access-token')
        // All stages of this build are one holder. Commands stand in single quotes, so no name becomes part of one.
        // Parallel `oarlock acquire` calls with this name share the lock: use `oarlock run`, or clear the variable.
        OARLOCK_AS = "${env.BUILD_TAG}"
    }
    stages {
        stage('Lock') {
            agent { label 'oarlock' }
            steps {
                sh 'oarlock acquire deploy/staging --ttl 15m --wait 2h'
            }
        }
        stage('Deploy') {
            agent { label 'oarlock' }
            steps {
                sh 'oarlock run deploy/staging --held -- ./deploy.sh'
            }
        }
        stage('Test') {
            agent { label 'oarlock' }
            steps {
                sh 'oarlock run deploy/staging --held -- ./test.sh'
            }
        }
    }
    post {
        always {
            node('oarlock') {
                sh 'oarlock release'
            }
        }
    }
}
