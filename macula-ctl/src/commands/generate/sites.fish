function __fish_macula_ctl_find_sites
    set -l words (commandline -opc)
    set -l last (commandline -ct)
    set -g __fish_macula_ctl_sites ($words[1] completions fish -- $words "$last" 2>/dev/null | string replace -r '^--.*=' '')
    set -q __fish_macula_ctl_sites[1]
end

complete -c macula_ctl -n __fish_macula_ctl_find_sites -f -a '$__fish_macula_ctl_sites'
complete -c macula_ctl -n __fish_macula_ctl_find_sites -l site -l name -x -a '$__fish_macula_ctl_sites'
