_macula_ctl() {
    local line=${COMP_LINE:0:COMP_POINT} words word last
    read -ra words <<<"$line"
    [[ $line == *' ' ]] && words+=('')
    last=${words[${#words[@]} - 1]}
    COMPREPLY=()
    while IFS= read -r word; do
        # Bash replaces only the part of the word after `=` or `@`.
        COMPREPLY+=("${word:${#last} - ${#2}}")
    done < <("$1" completions bash -- "${words[@]}" 2>/dev/null)
    [[ ${#COMPREPLY[@]} -gt 0 ]] || _macula_ctl_syntax "$@"
}
