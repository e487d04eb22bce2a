{{/* All entries of the setting `workers`, as JSON. */}}
{{- define "covey.workers" -}}
{{- $given := .Values.workers -}}
{{- $all := .Values.config.workers | default list -}}
{{- if and $given.service $given.pool -}}
{{- fail "workers.service and workers.pool are both set: remove one of them" -}}
{{- end -}}
{{- with or $given.service $given.pool -}}
{{- $url := printf "http://%s.%s" . ($given.namespace | default $.Release.Namespace) -}}
{{- with $given.port }}{{ $url = printf "%s:%d" $url (int .) }}{{ end -}}
{{- $entry := dict "url" $url "discover" (ternary "pool" "endpoints" (empty $given.service)) -}}
{{- with $.Values.zone }}{{ $_ := set $entry "zone" . }}{{ end -}}
{{- $all = prepend $all $entry -}}
{{- end -}}
{{- if not $all -}}
{{- fail "the workers are missing: add --set workers.service=NAME with the name of their Service, or --set workers.pool=NAME for an InferencePool" -}}
{{- end -}}
{{- toJson $all -}}
{{- end -}}

{{/* The setting `admission_control`, as JSON. */}}
{{- define "covey.admissionControl" -}}
{{- $byModel := deepCopy (.Values.config.admission_control | default dict) -}}
{{- if or (not (kindIs "map" $byModel)) (hasKey $byModel "*") -}}
{{- fail "config.admission_control is only for individual models: use the value admissionControl for all models" -}}
{{- end -}}
{{- toJson (set $byModel "*" .Values.admissionControl) -}}
{{- end -}}

{{/* Converts whole numbers to integers, recursively. Helm reads all numbers as floats, but TOML distinguishes the two. */}}
{{- define "covey.integers" -}}
{{- $table := . -}}
{{- range $key, $value := $table -}}
{{- if kindIs "map" $value -}}
{{- include "covey.integers" $value -}}
{{- else if kindIs "slice" $value -}}
{{- range $value }}{{ if kindIs "map" . }}{{ include "covey.integers" . }}{{ end }}{{ end -}}
{{- else if kindIs "invalid" $value -}}
{{- $_ := unset $table $key -}}
{{- else if and (kindIs "float64" $value) (eq (toString (floor $value)) (toString $value)) -}}
{{- $_ := set $table $key (int64 $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* Rejects settings in `config` that the chart manages itself, because its other objects depend on them. */}}
{{- define "covey.checkConfig" -}}
{{- $owned := dict
  "listen" "service.port" "admin_listen" "" "state_dir" "persistence" "keys" "apiKeys" "tls" "tlsSecret" "zone" "zone"
  "admin.token_file" "secret.existing" "engines.api_key_file" "workers.apiKeySecret"
  "limits.drain_delay" "shutdown.delaySeconds" "limits.drain_timeout" "shutdown.timeoutSeconds"
  "mesh.name" "" "mesh.listen" "" "mesh.advertise" "" "mesh.seeds" "extraSeeds"
  "mesh.secret_file" "secret.existing" -}}
{{- range $path, $instead := $owned -}}
{{- $value := $.Values.config -}}
{{- range splitList "." $path }}{{ $value = get (ternary $value dict (kindIs "map" $value)) . }}{{ end -}}
{{- if $value -}}
{{- fail (printf "config.%s is set by the chart: %s" $path (ternary "remove it" (printf "use the value %s instead" $instead) (empty $instead))) -}}
{{- end -}}
{{- end -}}
{{- if and .Values.apiKeys (eq .Values.mode "picker") -}}
{{- fail "apiKeys: pickers check no keys. Remove them, and let your Gateway check the clients" -}}
{{- end -}}
{{- end -}}

{{/* The configuration file. */}}
{{- define "covey.config" -}}
{{- include "covey.checkConfig" . -}}
{{- $any := ternary "[::]" "0.0.0.0" .Values.ipv6 -}}
{{- $seeds := printf "%s-mesh.%s.svc" (include "covey.name" .) .Release.Namespace -}}
{{- $config := mergeOverwrite (deepCopy .Values.config) (dict
  "listen" (printf "%s:%s" $any (include "covey.port" .))
  "admin_listen" (printf "%s:9080" $any)
  "state_dir" "/var/lib/covey"
  "workers" (include "covey.workers" . | fromJsonArray)
  "admin" (dict "token_file" "/run/covey/admin.token")
  "limits" (dict
    "drain_delay" (printf "%ds" (int .Values.shutdown.delaySeconds))
    "drain_timeout" (printf "%ds" (int .Values.shutdown.timeoutSeconds)))
  "mesh" (dict
    "seeds" (prepend .Values.extraSeeds (printf "%s:7080" $seeds))
    "secret_file" "/run/covey/mesh.secret")) -}}
{{- $_ := set $config "admission_control" (include "covey.admissionControl" . | fromJson) -}}
{{- /* Releases that share a secret must not form one mesh if a pod of one gets an address that the other remembers. */ -}}
{{- $_ := set $config.mesh "cluster" ($config.mesh.cluster | default (printf "%s/%s" .Release.Namespace .Release.Name)) -}}
{{- with .Values.zone }}{{ $_ := set $config "zone" . }}{{ end -}}
{{- $keys := list -}}
{{- range .Values.apiKeys -}}
{{- $keys = append $keys (set (omit . "secret") "file" (printf "/run/covey/keys/%s" .name)) -}}
{{- end -}}
{{- with $keys }}{{ $_ := set $config "keys" . }}{{ end -}}
{{- if .Values.workers.apiKeySecret -}}
{{- $config = mergeOverwrite $config (dict "engines" (dict "api_key_file" "/run/covey/worker.key")) -}}
{{- end -}}
{{- if .Values.tlsSecret -}}
{{- $_ := set $config "tls" (dict "cert_file" "/run/covey/tls.crt" "key_file" "/run/covey/tls.key") -}}
{{- end -}}
{{- include "covey.integers" $config -}}
{{- toToml $config -}}
{{- end -}}
