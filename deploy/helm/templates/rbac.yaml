{{- /* Only false removes the account; null does not. */}}
{{- if dig "create" true .Values.peerd.serviceAccount }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "peerd.serviceAccount" . | quote }}
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
  {{- with .Values.peerd.serviceAccount.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
---
# To report events on its own pod, to read that pod's uid, and to see whether peerd is turned off.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "peerd.fullname" . | quote }}
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [events]
    verbs: [create, patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get]
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [{{ include "peerd.fullname" . | quote }}]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "peerd.fullname" . | quote }}
  namespace: {{ include "peerd.namespace" . | quote }}
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "peerd.fullname" . | quote }}
subjects:
  - kind: ServiceAccount
    name: {{ include "peerd.serviceAccount" . | quote }}
    namespace: {{ include "peerd.namespace" . | quote }}
---
# To read the labels and the taints of its node.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "peerd.fullname" . }}-nodes
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "peerd.fullname" . }}-nodes
  labels:
    {{- include "peerd.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "peerd.fullname" . }}-nodes
subjects:
  - kind: ServiceAccount
    name: {{ include "peerd.serviceAccount" . | quote }}
    namespace: {{ include "peerd.namespace" . | quote }}
