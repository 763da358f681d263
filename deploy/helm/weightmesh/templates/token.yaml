{{- if and .Values.token.create (not .Values.certManager.enabled) }}
{{- $present := lookup "v1" "Secret" .Release.Namespace .Values.token.secretName }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $present }}
{{- if and $present (not (dig "data" "token" "" $present)) }}
{{- fail (printf "the Secret %s has no key `token`. Add it, delete the Secret, or set another token.secretName" .Values.token.secretName) }}
{{- end }}
{{- /* A Secret that somebody else has made stays theirs, and the daemons use it. */}}
{{- if or (not $present) (eq $owner .Release.Name) }}
# Whoever can read this Secret can join, steer and read every job of the mesh.
apiVersion: v1
kind: Secret
metadata:
  name: {{ quote .Values.token.secretName }}
  namespace: {{ quote .Release.Namespace }}
  annotations:
    # The daemons still need the token after token.create has been turned off.
    helm.sh/resource-policy: keep
data:
  token: {{ dig "data" "token" (randBytes 32 | sha256sum | b64enc) $present }}
{{- end }}
{{- end }}
