{{- if .Values.cluster.enabled }}
# The StatefulSet has the update strategy OnDelete, so Kubernetes restarts no pod. This hook replaces
# the outdated pods one at a time. It runs the new image, so an image that cannot start stops the
# upgrade before any node is affected.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-update" "oarlock-update") | nindent 2 }}
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Replace a hook pod that was evicted, but do not repeat an update that has failed.
  backoffLimit: 0
  podFailurePolicy:
    rules:
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: oarlock-update
        oarlock-client: "true"
    spec:
      restartPolicy: Never
      serviceAccountName: oarlock-update
      {{- include "oarlock.pod" (list . .Values.cluster) | nindent 6 }}
      containers:
        - name: update
          {{- include "oarlock.container" . | nindent 10 }}
          args:
            - update-pods
            - --namespace={{ .Release.Namespace }}
            - --patience={{ .Values.cluster.updatePatience }}
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
            limits:
              memory: 128Mi
          terminationMessagePolicy: FallbackToLogsOnError
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-update" "oarlock-update") | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-update" "oarlock-update") | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
    resourceNames: [oarlock]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
    resourceNames:
      {{- range untilStep 1 (add1 .Values.cluster.replicas | int) 1 }}
      - oarlock-{{ . }}
      {{- end }}
  # This Secret exists while a pod joins.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames: [oarlock-join]
  # This volume exists after the number of replicas was lowered.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get]
    resourceNames: [data-oarlock-{{ add1 .Values.cluster.replicas }}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "oarlock.metadata" (list . "oarlock-update" "oarlock-update") | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: oarlock-update
subjects:
  - kind: ServiceAccount
    name: oarlock-update
    namespace: {{ quote .Release.Namespace }}
{{- end }}
