{{/*
The resources of a template, with the value `merge`. The argument is a list: the context, and the
name of the template.
*/}}
{{- define "raftd.render" -}}
{{- $ := first . -}}
{{- $text := include (last .) $ -}}
{{- if $.Values.merge }}
{{- range regexSplit "(?m)^---$" $text -1 }}
{{- with fromYaml . }}
{{- with .Error }}{{ fail . }}{{ end }}
{{- include "raftd.mergeResource" (list $ . .kind) }}
---
{{ toYaml . }}
{{- end }}
{{- end }}
{{- else }}
{{- $text }}
{{- end }}
{{- end }}

{{/* Change a resource and its parts. The argument is a list: the context, the resource, its kind. */}}
{{- define "raftd.mergeResource" -}}
{{- $ := first . }}{{ $resource := index . 1 }}{{ $kind := last . -}}
{{- $name := dig "metadata" "name" "" $resource -}}
{{- if eq $kind "CronJob" -}}
{{- include "raftd.mergeResource" (list $ $resource.spec.jobTemplate "Job") -}}
{{- else if has $kind (list "Job" "StatefulSet") -}}
{{- include "raftd.mergeResource" (list $ $resource.spec.template "Pod") -}}
{{- else if eq $kind "Pod" -}}
{{- $name = get $resource.metadata.labels "app.kubernetes.io/component" -}}
{{- range $resource.spec.containers }}{{ include "raftd.mergeValues" (list $ . "Container" .name) }}{{ end -}}
{{- end -}}
{{- include "raftd.mergeValues" (list $ $resource $kind $name) -}}
{{- end }}

{{/* Apply the matching entries of `merge`. The argument is a list: context, object, kind, name. */}}
{{- define "raftd.mergeValues" -}}
{{- $ := first . }}{{ $object := index . 1 }}{{ $kind := index . 2 -}}
{{- range list (ternary "" "all" (eq $kind "Container")) $kind (print $kind "/" (last .)) -}}
{{- if hasKey $ "mergeTargets" }}{{ $_ := set $.mergeTargets . true }}{{ end -}}
{{- with get ($.Values.merge | default dict) . }}{{ include "raftd.merge" (list $object (deepCopy .)) }}{{ end -}}
{{- end -}}
{{- end }}

{{/* A warning for each key of `merge` that matches nothing. It renders all resources again. */}}
{{- define "raftd.mergeWarnings" -}}
{{- $context := set (omit . "mergeTargets") "mergeTargets" dict -}}
{{- range list "backup" "certManager" "disruptionBudget" "monitoring" "networkPolicy" "services" "setup" "statefulSet" "test" -}}
{{- $_ := include "raftd.render" (list $context (print "raftd." .)) -}}
{{- end -}}
{{- range $key, $_ := .Values.merge -}}
{{- if not (hasKey $context.mergeTargets $key) }}
WARNING: the key {{ $key }} of `merge` matches nothing in this release, and has no effect.
{{- $prefix := print (splitList "/" $key | first) "/" -}}
{{- range keys $context.mergeTargets | sortAlpha }}{{ if hasPrefix $prefix . }}
    This release has {{ . }}.
{{- end }}{{ end }}
{{ end -}}
{{- end -}}
{{- end }}

{{/*
Merge the second mapping of a list into the first. Null removes a key. Lists whose items have names
are merged by name, and other lists are replaced. A volume can be mounted twice, so a mount is
identified by its `mountPath` if it has one, as in Kubernetes.
*/}}
{{- define "raftd.merge" -}}
{{- $target := first . -}}
{{- range $key, $new := last . -}}
{{- $old := get $target $key -}}
{{- if kindIs "invalid" $new -}}
  {{- $_ := unset $target $key -}}
{{- else if kindIs "map" $new -}}
  {{- $_ := set $target $key (ternary $old dict (kindIs "map" $old)) -}}
  {{- include "raftd.merge" (list (get $target $key) $new) -}}
{{- else if and (include "raftd.hasNames" (list $old)) (include "raftd.hasNames" (list $new)) -}}
  {{- range $item := $new -}}
    {{- $match := dict -}}
    {{- $id := ternary "mountPath" "name" (hasKey $item "mountPath") -}}
    {{- range reverse $old }}{{ if eq (get . $id) (get $item $id) }}{{ $match = . }}{{ end }}{{ end -}}
    {{- if not $match }}{{ $old = append $old $match }}{{ end -}}
    {{- include "raftd.merge" (list $match $item) -}}
  {{- end -}}
  {{- $_ := set $target $key $old -}}
{{- else -}}
  {{- $_ := set $target $key $new -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/* "true" if the only item of the argument is a list of mappings with names or mount paths. */}}
{{- define "raftd.hasNames" -}}
{{- $result := "" -}}
{{- if and (kindIs "slice" (first .)) (first .) -}}
{{- $result = "true" -}}
{{- range first . -}}
{{- if not (and (kindIs "map" .) (pick . "name" "mountPath")) }}{{ $result = "" }}{{ end -}}
{{- end -}}
{{- end -}}
{{- $result -}}
{{- end }}
