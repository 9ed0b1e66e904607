apiVersion: apps/v1
kind: Deployment
metadata:
  name: oarlock-gate
  labels:
    app.kubernetes.io/name: oarlock-gate
spec:
  # Both replicas are active. Either one is enough.
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: oarlock-gate
  template:
    metadata:
      labels:
        app.kubernetes.io/name: oarlock-gate
        # oarlock's network policy admits only pods with this label.
        oarlock-client: "true"
    spec:
      serviceAccountName: oarlock-gate
      # Service links would add environment variables that start with OARLOCK_.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: oarlock-gate
      containers:
        - name: gate
          image: oarlock:0.6.0
          args: ["gate", "--listen=[::]:8080", "--namespace=shop=prod/shop"]
          env:
            - name: OARLOCK_ENDPOINTS
              value: oarlock:7400
            - name: OARLOCK_CA
              value: /ca/ca.crt
            - name: OARLOCK_TOKEN_FILE
              value: /credential/token
          ports:
            - name: http
              containerPort: 8080
          # The gate listens after its permission checks, which take up to 20 s during an outage.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
            limits:
              memory: 256Mi
          # Shows a missing permission in `kubectl describe pod`.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - name: ca
              mountPath: /ca
              readOnly: true
            - name: credential
              mountPath: /credential
              readOnly: true
      volumes:
        - name: ca
          secret:
            secretName: oarlock-tls
            items:
              - {key: ca.crt, path: ca.crt}
        # The gate proves its identity to oarlock with a service account token. The component
        # `access-token` uses an access token from a Secret instead.
        - name: credential
          projected:
            sources:
              - serviceAccountToken:
                  audience: oarlock:gate
                  expirationSeconds: 3600
                  path: token
