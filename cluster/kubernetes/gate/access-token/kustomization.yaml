# Authenticates the gate with the access token in the key `token` of the Secret `oarlock-gate`,
# instead of its service account token.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Deployment, name: oarlock-gate}
    patch: |-
      - {op: test, path: /spec/template/spec/volumes/1/name, value: credential}
      - {op: replace, path: /spec/template/spec/volumes/1, value: {name: credential, secret: {secretName: oarlock-gate}}}
