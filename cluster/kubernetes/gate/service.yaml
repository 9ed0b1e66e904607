# For Flagger's webhook: http://oarlock-gate.locks/gate/NAMESPACE
apiVersion: v1
kind: Service
metadata:
  name: oarlock-gate
  labels:
    app.kubernetes.io/name: oarlock-gate
spec:
  selector:
    app.kubernetes.io/name: oarlock-gate
  ports:
    - name: http
      port: 80
      targetPort: http
