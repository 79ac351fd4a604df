_macula_ctl() {
    local -a sites
    sites=(${(f)"$($words[1] completions zsh -- "${(@Q)words[1,CURRENT-1]}" "$PREFIX" 2>/dev/null)"})
    compadd -Q -a sites || _macula_ctl_syntax "$@"
}
