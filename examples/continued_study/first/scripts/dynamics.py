import json,numpy as np
import matplotlib.pyplot as plt
plt.rcParams.update({'font.size':8,'axes.spines.top':False,'axes.spines.right':False})
R=json.load(open('runs.json'))
def sel(p,a): return sorted([r for r in R if int(r['plan'])==p and r['arm']==a],key=lambda r:r['seed'])
def c(r,m='test_accuracy'): return np.array(r['curves'][m]['x']),np.array(r['curves'][m]['y'])
f,(a,b)=plt.subplots(1,2,figsize=(6.4,2.3))
for k,l,col in [('wd0', '0', 'k'), ('wd1e-9', '$10^{-9}$', '#999999'), ('wd1e-8', '$10^{-8}$', '#CC79A7'), ('wd1e-7', '$10^{-7}$', '#0072B2'), ('wd1e-5', '$10^{-5}$', '#009E73'), ('wd1e-3', '$10^{-3}$', '#E69F00'), ('wd1e-2', '$10^{-2}$', '#b2182b')]:
    for i,r in enumerate(sel(3,k)):
        a.plot(*c(r),color=col,lw=.9);b.plot(*c(r,'weight_norm'),color=col,lw=.9,label=None if i else l)
a.set_ylabel('Test accuracy');b.set_ylabel('Weight norm');a.set_ylim(0,1.02)
a.set_title('(a) Test accuracy',loc='left');b.set_title('(b) Weight norm',loc='left')
for z in (a,b): z.set_xlabel('Step');z.set_xticks([0, 500, 1000, 1500])
L=b.legend(loc='center left',bbox_to_anchor=(1,.5),frameon=False,title='Decay $\\lambda$')
for l in L.get_lines(): l.set_linewidth(2)
